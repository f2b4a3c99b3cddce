"""Add each driver's report on the progress of its queries."""

import sqlalchemy as sa
from alembic import op

revision = "0014"
down_revision = "0013"


def upgrade() -> None:
    op.add_column("drivers", sa.Column("progress", sa.JSON, nullable=True))
