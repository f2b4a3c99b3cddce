"""Add the maintenance jobs that fail on each agent."""

import sqlalchemy as sa
from alembic import op

revision = "0016"
down_revision = "0015"


def upgrade() -> None:
    op.add_column("agents", sa.Column("maintenance_errors", sa.JSON, nullable=True))
