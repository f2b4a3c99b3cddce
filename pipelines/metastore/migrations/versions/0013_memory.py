"""Add the memory that each agent has for pipelines, and that each pipeline uses."""

import sqlalchemy as sa
from alembic import op

revision = "0013"
down_revision = "0012"


def upgrade() -> None:
    op.add_column("agents", sa.Column("capacity_bytes", sa.BigInteger, nullable=True))
    op.add_column("assignments", sa.Column("memory_bytes", sa.BigInteger, nullable=False, server_default="0"))
