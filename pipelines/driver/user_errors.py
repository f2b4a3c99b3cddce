"""Recognises an exception of a user's function in the traceback of a Python worker."""

from __future__ import annotations

import re
from pathlib import PurePosixPath

_FRAME = re.compile(r'^ +File "(?P<file>[^"]+)", line (?P<line>\d+), in (?P<name>.+)$', re.MULTILINE)
_EXCEPTION = re.compile(r"^\S.*", re.MULTILINE)
# A worker that runs a user's function runs nothing of ours below Spark's own loop.
_OURS = re.compile(r"(^|/)(pipelines/(engine|operators|formats|delivery)|statestore)/|/pipelines/scripts/workers\.py")
_SPARK = re.compile(r"(^|/)(pyspark/|pipelines/scripts/(worker_daemon|stored_files)\.py)|^<frozen ")
# Faults of the installation or the machine. Every record would meet them.
_NOT_OF_A_RECORD = ("MemoryError", "ImportError", "ModuleNotFoundError", "pyarrow.lib.ArrowMemoryError", "SystemExit")
_MESSAGE_MAX, _FRAMES_MAX = 240, 4


def user_frames(traceback: str) -> list[re.Match[str]]:
    """The frames of user code, and of what it called, in a Python worker's traceback. Spark's frames are left out.

    Empty if any frame is in Rollforward's own code.
    """
    frames = [frame for frame in _FRAME.finditer(traceback) if not _SPARK.search(frame["file"])]
    return [] if any(_OURS.search(frame["file"]) for frame in frames) else frames


def user_error(traceback: str) -> str | None:
    """Summarize a user function's exception and its location from a worker's traceback, as a dead letter's reason.

    Returns None if no input record caused the error. It quotes no source line, which may hold a secret.
    """
    frames = user_frames(traceback)
    found = _EXCEPTION.search(traceback, frames[-1].end()) if frames else None
    if found is None or found[0].startswith(_NOT_OF_A_RECORD) or any(each["name"] == "<module>" for each in frames):
        return None
    start = traceback.rfind("Traceback (most recent call last)", 0, frames[-1].start())
    last = [frame for frame in frames if frame.start() > start]
    places = [f"{PurePosixPath(each['file']).name}:{each['line']} in {each['name']}" for each in last]
    if len(places) > _FRAMES_MAX:
        places[_FRAMES_MAX - 1 : -1] = ["..."]
    return f"user code failed: {found[0][:_MESSAGE_MAX]} (traceback: {' > '.join(places)})"
