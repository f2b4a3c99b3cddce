"""Record totals for each pipeline, started from the batch rows that are still there."""

import json

import sqlalchemy as sa
from alembic import op

revision = "0007"
down_revision = "0006"

# Earlier drivers reported the records that a backfill read again as the input of its batch.
_FORGET_BACKFILLS = """
UPDATE batches SET records = 0, bad_records = 0 WHERE pipeline = :pipeline AND finished_at >= :deployed_at AND EXISTS (
    SELECT 1 FROM recomputes r
    WHERE r.pipeline = batches.pipeline AND r.query = batches.query AND r.batch = batches.batch
    AND r.asked_at >= :deployed_at
)"""
_START_TOTALS = """
INSERT INTO totals (pipeline, deployed_at, first_batch_id, records)
SELECT pipeline, :deployed_at, MIN(id), SUM(records) FROM batches
WHERE pipeline = :pipeline AND finished_at >= :deployed_at GROUP BY pipeline"""


def upgrade() -> None:
    op.create_table(
        "totals",
        sa.Column("pipeline", sa.String(100), primary_key=True),
        sa.Column("deployed_at", sa.Double, nullable=False),
        sa.Column("first_batch_id", sa.BigInteger, nullable=False),
        sa.Column("records", sa.BigInteger, nullable=False),
    )
    connection = op.get_bind()
    for name, body in connection.execute(sa.text("SELECT name, body FROM definitions WHERE kind = 'pipeline'")).all():
        try:
            deployment = {"pipeline": name, "deployed_at": float(json.loads(body)["deployed_at"])}
        except KeyError, TypeError, ValueError:
            # A damaged definition must not keep the database from opening; `rollforward drift` reports it.
            continue
        connection.execute(sa.text(_FORGET_BACKFILLS), deployment)
        connection.execute(sa.text(_START_TOTALS), deployment)
