"""Add the summaries of the tables that queries write."""

import sqlalchemy as sa
from alembic import op

revision = "0021"
down_revision = "0020"


def upgrade() -> None:
    op.create_table(
        "table_summaries",
        sa.Column("pipeline", sa.String(100), primary_key=True),
        sa.Column("query", sa.String(100), primary_key=True),
        sa.Column("deployed_at", sa.Double, nullable=False),
        sa.Column("tables", sa.JSON, nullable=False),
    )
