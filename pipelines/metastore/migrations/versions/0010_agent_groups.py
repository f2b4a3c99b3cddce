"""Add groups of agents, each pipeline's agent, drivers' leases, and the history of restarts."""

import sqlalchemy as sa
from alembic import op

revision = "0010"
down_revision = "0009"


def upgrade() -> None:
    op.add_column("agents", sa.Column("group_name", sa.String(100), nullable=False, server_default=""))
    op.add_column("agents", sa.Column("url", sa.String(300), nullable=False, server_default=""))
    op.execute("UPDATE agents SET group_name = name")
    op.add_column("drivers", sa.Column("renewals", sa.BigInteger, nullable=False, server_default="0"))
    op.add_column("drivers", sa.Column("is_transient", sa.Boolean, nullable=False, server_default=sa.false()))
    op.create_table(
        "assignments",
        sa.Column("pipeline", sa.String(100), primary_key=True),
        sa.Column("agent", sa.String(100), nullable=False),
        sa.Column("portable", sa.JSON, nullable=False),
        sa.Column("taken_over", sa.Boolean, nullable=False),
    )
    op.execute("INSERT INTO assignments SELECT pipeline, agent, '[]', false FROM drivers WHERE agent <> ''")
    op.create_table(
        "restarts",
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True, autoincrement=True),
        sa.Column("pipeline", sa.String(100), nullable=False),
        sa.Column("deployed_at", sa.Double, nullable=False),
        sa.Column("attempt", sa.Integer, nullable=False),
        sa.Column("actor", sa.String(400), nullable=False),
        sa.Column("cause", sa.Text, nullable=False),
        sa.Column("log", sa.Text, nullable=False),
        sa.Column("detected_at", sa.Double, nullable=False),
        sa.Column("ended_at", sa.Double),
        sa.Column("error", sa.Text, nullable=False),
        sa.Column("counts", sa.Boolean, nullable=False),
        sa.Column("reported", sa.Boolean, nullable=False),
    )
