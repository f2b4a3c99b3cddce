"""The next step for an error, and whether other code could end it. This is advice only: nothing is decided by it."""

import errno
import os
from dataclasses import dataclass

from pipelines.host.error_record import ErrorRecord
from pipelines.host.out_of_memory import OUT_OF_MEMORY
from statestore.errors import Fault


@dataclass(frozen=True)
class _Advice:
    """`step` may name `{pipeline}` and `{query}`. `may_be_code`: the pipeline's code or options can be the cause."""

    step: str
    may_be_code: bool = True


_REPLACE = "deploy it with `--replace`"
_START_FRESH = "deploy with `--replace --start-fresh {query}`, which reads the source anew and can repeat rows"
_LOGS = "see `rollforward logs {pipeline}` and `rollforward doctor`"
_MEMORY = _Advice("give the pipeline more memory, make its batches smaller, or let the code keep less in memory")
_CORRECT = _Advice(f"correct the script, and {_REPLACE}")
_RECORDS_GONE = _Advice(
    f"Kafka no longer has unread records; to go on without their rows, set `failOnDataLoss` to false and {_REPLACE}; "
    "then set it back, or later losses go unnoticed",
    may_be_code=False,
)
# By Spark's error condition. One with a subcondition, after the dot, comes before its main condition.
_BY_CONDITION: dict[tuple[str, ...], _Advice] = {
    (
        "CANNOT_LOAD_STATE_STORE.HDFS_STORE_PROVIDER_OUT_OF_MEMORY",
        "CANNOT_LOAD_STATE_STORE.ROCKSDB_STORE_PROVIDER_OUT_OF_MEMORY",
    ): _MEMORY,
    (
        "CANNOT_LOAD_STATE_STORE.KEY_ROW_FORMAT_VALIDATION_FAILURE",
        "CANNOT_LOAD_STATE_STORE.VALUE_ROW_FORMAT_VALIDATION_FAILURE",
    ): _Advice(f"make the query fit its stored state again, or {_START_FRESH}"),
    ("CANNOT_LOAD_STATE_STORE.UNRELEASED_THREAD_ERROR",): _Advice(_LOGS),
    (
        "CANNOT_LOAD_STATE_STORE",
        "CHECKPOINT_FILE_CHECKSUM_VERIFICATION_FAILED",
        "STATE_STORE_ROW_CHECKSUM_VERIFICATION_FAILED",
    ): _Advice(
        "run `rollforward recover {pipeline}`, which rebuilds a damaged checkpoint, or names the rewind that does",
        may_be_code=False,
    ),
    ("FAILED_READ_FILE.FILE_NOT_EXIST",): _Advice(
        f"the file was deleted before it was read, as by VACUUM; put it back, or, if it is the source's, {_START_FRESH}",
        may_be_code=False,
    ),
    ("DELTA_LOG_FILE_NOT_FOUND_FOR_STREAMING_SOURCE", "DELTA_MISSING_FILES_UNEXPECTED_VERSION"): _Advice(
        f"the source's log no longer has the unread versions; put its files back, or {_START_FRESH}", may_be_code=False
    ),
    ("DELTA_SOURCE_IGNORE_DELETE", "DELTA_SOURCE_TABLE_IGNORE_CHANGES"): _Advice(
        "a writer has changed rows of the source; read its change feed instead, or, only if the results may keep the "
        f"old rows and miss those that such commits add, set `skipChangeCommits` and {_REPLACE}",
        may_be_code=False,
    ),
    ("KAFKA_DATA_LOSS",): _RECORDS_GONE,
    (
        "PATH_NOT_FOUND",
        "TABLE_OR_VIEW_NOT_FOUND",
        "DELTA_MISSING_DELTA_TABLE",
        "DELTA_PATH_DOES_NOT_EXIST",
        "DELTA_TABLE_NOT_FOUND",
    ): _Advice(f"create it or put it back; if its name is wrong, correct the script and {_REPLACE}"),
}
_BY_KIND: dict[tuple[str, ...], _Advice] = {
    ("ModuleNotFoundError", "ImportError"): _Advice(
        f"install the module where drivers and executors run, or put it beside the script and {_REPLACE}"
    ),
    ("MemoryError", "_ArrayMemoryError", "ArrowMemoryError", "OutOfMemoryError", "SparkOutOfMemoryError"): _MEMORY,
    ("UnknownTopicOrPartitionException",): _Advice(
        f"check the topic's name; if it was deleted, create it again and {_START_FRESH}"
    ),
    ("OffsetOutOfRangeException",): _RECORDS_GONE,
    ("AnalysisException", "DeltaAnalysisException", "ExtendedAnalysisException"): _CORRECT,
    ("ParseException", "NameError"): _CORRECT,
    # Rollforward's own errors about stored data and other drivers. Most bring a hint.
    (
        "CheckpointUnusable",
        "DataCorrupted",
        "Fenced",
        "FormatUnsupported",
        "LockHeld",
        "MetastoreDegraded",
        "OffsetsGone",
        "TaskCorrupted",
        "Unrecoverable",
    ): _Advice(_LOGS, may_be_code=False),
}


def next_step(error: ErrorRecord, pipeline: str) -> str:
    """What to do about the error."""
    return error.hint or _advice(error).step.format(pipeline=pipeline, query=error.query or "QUERY")


def may_be_code(error: ErrorRecord, fault: Fault | None, *, has_repeated: bool) -> bool:
    """Whether the pipeline's code or options can be the cause, so that an earlier revision may not have the error."""
    # New code may use a topic for which it lacks the rights.
    if fault not in (None, Fault.AUTHORIZATION):
        return False
    advice = _advice(error)
    # Nothing ties a single kill to the code.
    return advice.may_be_code and (bool(error.kind) or advice is _MEMORY or has_repeated)


def _advice(error: ErrorRecord) -> _Advice:
    # Java's exceptions have no error number, and a kill has no exception.
    if os.strerror(errno.ENOSPC) in error.message:
        return _Advice("free space on the disk that it writes to", may_be_code=False)
    if f"{OUT_OF_MEMORY}: " in error.message.lower():
        return _MEMORY
    for name in (error.condition, error.condition.partition(".")[0]):
        if advice := _found(_BY_CONDITION, name):
            return advice
    if advice := _found(_BY_KIND, error.kind):
        return advice
    if error.frames:
        return _Advice(f"repair what this line uses, or correct the script or its variables and {_REPLACE}")
    return _Advice(_LOGS)


def _found(table: dict[tuple[str, ...], _Advice], name: str) -> _Advice | None:
    return next((advice for names, advice in table.items() if name in names), None)
