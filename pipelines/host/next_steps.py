"""The next step for an error that brings no hint of its own. It is advice only: nothing is decided by it."""

from __future__ import annotations

import errno
import os

from pipelines.host.error_record import ErrorRecord
from pipelines.host.out_of_memory import OUT_OF_MEMORY

_REPLACE = "deploy it with `--replace`"
_MEMORY = "give the pipeline more memory, make its batches smaller, or let the code keep less in memory"
_BY_KIND = {
    ("ModuleNotFoundError", "ImportError"): (
        f"install the module where drivers and executors run, or put it beside the script and {_REPLACE}"
    ),
    ("MemoryError", "_ArrayMemoryError", "ArrowMemoryError", "OutOfMemoryError", "SparkOutOfMemoryError"): _MEMORY,
    ("UnknownTopicOrPartitionException",): (
        "check the topic's name; if it was deleted, create it again and give the query a new checkpoint"
    ),
    ("AnalysisException", "ParseException", "NameError"): f"correct the script, and {_REPLACE}",
}


def next_step(error: ErrorRecord, pipeline: str) -> str:
    """What to do about the error."""
    if error.hint:
        return error.hint
    # Java's exceptions have no error number, and a kill has no exception.
    if os.strerror(errno.ENOSPC) in error.message:
        return "free space on the disk that it writes to"
    if f"{OUT_OF_MEMORY}: " in error.message.lower():
        return _MEMORY
    if step := next((step for kinds, step in _BY_KIND.items() if error.kind in kinds), ""):
        return step
    if error.frames:
        return f"repair what this line uses, or correct the script or its variables and {_REPLACE}"
    return f"see `rollforward logs {pipeline}` and `rollforward doctor`"
