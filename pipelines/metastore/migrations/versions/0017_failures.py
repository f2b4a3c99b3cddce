"""Add each driver's error as data."""

import sqlalchemy as sa
from alembic import op

revision = "0017"
down_revision = "0016"


def upgrade() -> None:
    op.add_column("drivers", sa.Column("failure", sa.JSON, nullable=True))
