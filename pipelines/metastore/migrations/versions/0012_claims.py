"""Add to restarts the action that was claimed, and whether a dependency was down."""

import sqlalchemy as sa
from alembic import op

revision = "0012"
down_revision = "0011"


def upgrade() -> None:
    op.add_column("restarts", sa.Column("action", sa.String(20), nullable=False, server_default="replace"))
    op.add_column("restarts", sa.Column("in_outage", sa.Boolean, nullable=False, server_default=sa.false()))
