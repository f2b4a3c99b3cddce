"""Add the failures that a Dagster run has reported."""

import sqlalchemy as sa
from alembic import op

revision = "0018"
down_revision = "0017"


def upgrade() -> None:
    op.create_table(
        "reported_failures",
        sa.Column("pipeline", sa.String(100), primary_key=True),
        sa.Column("deployed_at", sa.Double, nullable=False),
        sa.Column("reported_at", sa.Double, nullable=False),
    )
