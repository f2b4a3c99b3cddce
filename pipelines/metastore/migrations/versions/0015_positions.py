"""Add how far each query on Spark has read."""

import sqlalchemy as sa
from alembic import op

revision = "0015"
down_revision = "0014"


def upgrade() -> None:
    op.create_table(
        "positions",
        sa.Column("pipeline", sa.String(100), primary_key=True),
        sa.Column("query", sa.String(100), primary_key=True),
        sa.Column("deployed_at", sa.Double, nullable=False),
        sa.Column("position", sa.JSON, nullable=False),
    )
