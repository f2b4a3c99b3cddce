"""Finds the user's own lines in a traceback: those outside Python, packages, Spark and Rollforward."""

import linecache
import re
import traceback
from collections.abc import Iterable
from pathlib import Path

from pipelines.host.error_record import Frame

_OURS = tuple(f"{Path(__file__).parents[2] / package}/" for package in ("ops", "pipelines", "statestore"))
_LIBRARY = re.compile(r"/(site|dist)-packages/|/lib(64)?/python3[\d.]*/|(^|/)(pyspark|py4j[^/]*)\.zip/|^<|\.p(yx|xi)$")
# Packages that are imported from their archive. A wheel of `--py-files` is stored with a second suffix.
_PACKAGE_ARCHIVE = re.compile(r"\.(whl\.zip|egg|jar)/")
_FRAME = re.compile(r'^[ |]+File "([^"\n]+)", line (\d{1,9}), in (.+)$', re.MULTILINE)


def user_frames(error: BaseException, texts: Iterable[str] = ()) -> tuple[Frame, ...]:
    """The frames of the error's traceback, then those in `texts`, which are tracebacks that have crossed the JVM."""
    steps = traceback.walk_tb(error.__traceback__)
    found = [(frame.f_code.co_filename, line, frame.f_code.co_name) for frame, line in steps]
    found += [(file, int(line), name) for text in texts for file, line, name in _FRAME.findall(text)]
    return _of_user(found)


def current_user_frames() -> tuple[Frame, ...]:
    """Those on this thread's stack, outermost first."""
    return _of_user([(each.filename, each.lineno or 0, each.name) for each in traceback.extract_stack()])


def frames_at(file: str, line: int, function: str) -> tuple[Frame, ...]:
    """The frame of this line, if it is the user's."""
    return _of_user([(file, line, function)])


def _of_user(found: Iterable[tuple[str, int, str]]) -> tuple[Frame, ...]:
    return tuple(
        Frame(file, line, name, _source(file, line))
        # Spark quotes a traceback several times.
        for file, line, name in dict.fromkeys(found)
        if not file.startswith(_OURS) and not _LIBRARY.search(file) and not _PACKAGE_ARCHIVE.search(file)
    )


def _source(file: str, line: int) -> str:
    # A script's stored code is in the cache. No other file is opened, because a record's text may imitate a frame.
    return linecache.getline(file, line).strip() if file in linecache.cache else ""
