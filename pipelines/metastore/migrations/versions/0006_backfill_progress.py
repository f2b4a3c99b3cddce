"""Progress of backfills that run in slices, and where each pipeline's data begins."""

import sqlalchemy as sa
from alembic import op

revision = "0006"
down_revision = "0005"


def upgrade() -> None:
    op.add_column("recomputes", sa.Column("done_until_ms", sa.BigInteger, nullable=True))
    op.add_column("recomputes", sa.Column("published_until_ms", sa.BigInteger, nullable=True))
    op.create_table(
        "data_starts",
        sa.Column("pipeline", sa.String(100), primary_key=True),
        sa.Column("deployed_at", sa.Float, nullable=False),
        sa.Column("first_ms", sa.BigInteger, nullable=True),
        sa.Column("first_checked_at", sa.Float, nullable=False),
        sa.Column("checked_at", sa.Float, nullable=False),
    )
