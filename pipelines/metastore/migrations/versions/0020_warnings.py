"""Add the warnings that stand until their cause is repaired, or until they are dismissed."""

import sqlalchemy as sa
from alembic import op

revision = "0020"
down_revision = "0019"


def upgrade() -> None:
    op.create_table(
        "warnings",
        sa.Column("id", sa.Integer, primary_key=True, autoincrement=True),
        sa.Column("pipeline", sa.String(100), nullable=False, index=True),
        sa.Column("deployed_at", sa.Double, nullable=False),
        sa.Column("query", sa.String(100), nullable=False),
        sa.Column("kind", sa.String(40), nullable=False),
        sa.Column("text", sa.Text, nullable=False),
        sa.Column("from_ms", sa.BigInteger, nullable=True),
        sa.Column("to_ms", sa.BigInteger, nullable=True),
        sa.Column("options", sa.JSON, nullable=False),
        sqlite_autoincrement=True,
    )
