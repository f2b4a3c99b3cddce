"""Add the number of batches that a row of batch metrics sums up."""

import sqlalchemy as sa
from alembic import op

revision = "0009"
down_revision = "0008"


def upgrade() -> None:
    op.add_column("batches", sa.Column("batches", sa.Integer, nullable=False, server_default="1"))
