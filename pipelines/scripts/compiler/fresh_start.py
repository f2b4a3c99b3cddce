"""Plans `--start-fresh`: a deployed query begins again like a new one, under its name.

On the engine it gets new topics (`metastore/fresh_starts.py`). On Spark it gets an empty checkpoint, and nothing is
deleted: wherever a location may hold an earlier checkpoint, every later version uses a subfolder of it.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from pyspark.sql import DataFrame, SparkSession

from pipelines.checkpoint.files import CheckpointFiles
from pipelines.config.masking import without_secrets
from pipelines.delivery.guarantees import is_callback
from pipelines.scripts.compiler.catalyst import kafka_sources
from pipelines.scripts.compiler.offsets import named_start
from pipelines.scripts.deployment.definition import EARLIEST, LATEST, SPARK, QueryRecord
from pipelines.scripts.deployment.notices import Notice
from pipelines.tables.open import open_sink
from pipelines.tables.writer import Writer
from statestore.errors import InvalidInput
from statestore.runtime.clock import now_ms

_AGAIN = {
    EARLIEST: "gets the results of all records in the topics again",
    LATEST: "gets nothing again, and no results of the records that are unread now",
    "": "gets the results of all input from there on again",
}


def started_fresh(
    session: SparkSession, record: QueryRecord, before: QueryRecord | None, location: str | None
) -> QueryRecord:
    """Mark the record of a query that was planned like a new one. `location` is the script's own for its checkpoint."""
    old = set() if before is None else set(before.old_checkpoints)
    if before is not None and before.engine == SPARK:
        old.add(before.checkpoint)
    if record.engine == SPARK and location and record.checkpoint not in old and _has_checkpoint(session, location):
        old.add(record.checkpoint)
    # The metastore recognises a fresh start by a later time, whatever this machine's clock says.
    at_ms = max(now_ms(), 0 if before is None else before.fresh_at_ms + 1)
    return replace(record, fresh_at_ms=at_ms, old_checkpoints=tuple(sorted(old - {""})))


def _has_checkpoint(session: SparkSession, location: str) -> bool:
    return CheckpointFiles(session, location).has_query()


def fresh_folder(record: QueryRecord) -> str:
    """What to append to a checkpoint location that the query may have used before a fresh start; empty without one."""
    # With the underscore, Spark's readers skip it if the location is also a sink's folder.
    return f"/_fresh-{record.fresh_at_ms}" if record.fresh_at_ms else ""


def require_not_discarded(
    session: SparkSession, query: str, location: str | None, users: Iterable[QueryRecord]
) -> None:
    """Raise `InvalidInput` if a new query would continue from a checkpoint that a fresh start has discarded.

    users: the deployed queries that name the same location, such as this one before it was renamed.
    """
    for record in users:
        folder = fresh_folder(record)
        if location and folder and _has_checkpoint(session, location.rstrip("/") + folder):
            raise InvalidInput(
                f"the checkpointLocation is that of {record.name}, which has started fresh in a subfolder of it",
                query=query,
                hint=f"to continue from {record.name}, append {folder} to the location; or choose a new one",
            )


def require_empty_file_sink(session: SparkSession, writer: Writer, query: str) -> None:
    """Raise `InvalidInput` if Spark's file sink would skip the batches of a query on a new checkpoint."""
    table = open_sink(session, writer)
    # Under a new query id, only a file sink has batches.
    if table.last_batch("") >= 0:
        raise InvalidInput(
            "the output folder holds earlier batches, so Spark would skip those of a fresh start",
            query=query,
            folder=without_secrets(table.path),
            hint="write to an empty folder; or stop the pipeline, and move this one away first",
        )


def require_started(fresh: Iterable[str], started: Sequence[QueryRecord]) -> None:
    """Raise `InvalidInput` unless the deploy has seen every query that is to start fresh."""
    if missing := sorted(set(fresh) - {record.name for record in started}):
        raise InvalidInput(
            "--start-fresh names a query that the script does not start before it waits for its queries",
            query=", ".join(missing),
            started=", ".join(record.name for record in started),
            hint="give it a new queryName and checkpointLocation instead; a query with a new name needs no --start-fresh",
        )


def fresh_notices(frame: DataFrame, writer: Writer, record: QueryRecord) -> tuple[str, ...]:
    """Say where the query starts, what its sink gets again, and what cannot be undone."""
    name, named = record.name, named_start(kafka_sources(frame))
    start = named or "the position that its source options give"
    notices = [
        Notice(f"{name} starts from {start}, with empty state", "", name, f"{named or 'its source options'} (fresh)"),
        f"the sink of {name} keeps its rows, and {_AGAIN[named]}",
        f"neither `rewind` nor `revert` brings back the old state of {name}",
    ]
    if is_callback(writer) or writer.format.lower() == "foreach":
        notices.append(
            f"the batch ids of {name} begin at 0 again; if its foreachBatch or foreach function skips ids that it has "
            "seen, as with a txnAppId of its own, change that too"
        )
    if writer.checkpoint_folder:
        notices.append(f"{name} leaves its old checkpoint as it is, and now uses the {record.state}")
    return tuple(notices)
