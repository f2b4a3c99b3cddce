"""Tracks the local files and folders that Python writes for a script that is only inspected."""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from pipelines.scripts.deployment.libraries import calling_user_frame

_WRITING = os.O_WRONLY | os.O_RDWR


class PythonFiles:
    """All paths are absolute.

    created: the files and folders that this process has made.
    temporary: the folders that `tempfile` has made.
    by_spark: the locations that Spark or Hadoop has created, each with a test that nobody else has written there.
    announce: gets each file of the script before it is made.
    """

    def __init__(self) -> None:
        self.created: set[str] = set()
        self.temporary: set[str] = set()
        self.by_spark: dict[str, Callable[[], bool]] = {}
        self.announce: Callable[[str], None] = lambda _path: None
        # Those of `created` that the script has asked for, in order.
        self._own: list[str] = []
        # The existing files that the script has opened for writing with `os.open`, with their earlier sizes and times.
        self._opened: dict[str, tuple[int, int] | None] = {}
        self._paused_at = float("inf")
        self._cache = absolute(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """An audit hook."""
        if event == "tempfile.mkdtemp":
            self.temporary.add(absolute(arguments[0]))
        writes = event == "os.mkdir" or (event == "open" and arguments[2] & (os.O_CREAT | _WRITING))
        if not writes or isinstance(arguments[0], int):
            return
        path, is_scripts = absolute(arguments[0]), calling_user_frame() is not None
        if not os.path.lexists(path):
            self.created.add(path)
            if is_scripts:
                self.note_own(path)
        elif is_scripts and os.path.isfile(path) and not self.may_change(path):
            self._opened.setdefault(path, _size_and_time(path))

    def note_own(self, path: str) -> None:
        """Record a missing path that the script is about to create."""
        self.created.add(path)
        if not self._is_cache(path):
            self._own.append(path)

    def note_file(self, path: str) -> None:
        """Like `note_own`, for a file."""
        if not self.is_temporary(path):
            self.announce(path)
        self.note_own(path)

    def made(self, location: str) -> bool:
        """Whether the script has made exactly this file or folder."""
        return location in self.created or location in self.by_spark

    def owns(self, location: str) -> bool:
        """Whether the script has made this file or folder, or one around it."""
        return is_within(location, *self.created) or self._is_sparks(location)

    def may_move(self, path: str) -> bool:
        """Whether the script may rename this file, which is then removed. One in a new folder may be someone else's."""
        return self.may_change(path) or self._is_sparks(path)

    def _is_sparks(self, location: str) -> bool:
        return any(is_within(location, folder) and is_own() for folder, is_own in list(self.by_spark.items()))

    def may_change(self, path: str) -> bool:
        """Whether the script may write this existing file, or rename another over it."""
        return path in self.created or self.is_temporary(path)

    def is_temporary(self, path: str) -> bool:
        """Whether it is in a folder that `tempfile` has made, or in a library's cache."""
        return is_within(path, *self.temporary) or self._is_cache(path)

    def note_pause(self) -> None:
        """From now on, a write to one of the script's files is someone else's."""
        self._paused_at = time.time()

    @property
    def has_made_any(self) -> bool:
        """Whether the script has made a file or a folder, which may be gone by now."""
        return bool(self._own)

    def has_files(self) -> bool:
        """Whether a file that the script has made is still there."""
        return any(map(os.path.isfile, list(self._own)))

    def remove(self, *, keeps_folders: bool) -> list[str]:
        """Remove the script's files and empty folders. Returns the files that remain or have changed, with the reason."""
        changed = (path for path, before in self._opened.items() if _size_and_time(path) != before)
        remains = [f"{path} (Python has written to it)" for path in changed]
        for path in filter(os.path.isfile, list(self._own)):
            try:
                if os.path.getmtime(path) > self._paused_at:
                    remains.append(f"{path} (someone else has written to it)")
                else:
                    os.remove(path)
            except OSError:
                remains.append(f"{path} (it could not be removed)")
        for path in () if keeps_folders else self._own[::-1]:
            with suppress(OSError):
                os.rmdir(path)
        return remains

    def _is_cache(self, path: str) -> bool:
        """Libraries keep their compiled code and their downloads in these."""
        return "__pycache__" in Path(path).parts or is_within(path, self._cache)


def is_within(location: str, *folders: str) -> bool:
    """Whether a path or URL is one of these folders, or below one."""
    return any(f"{location}/".startswith(f"{folder.rstrip('/')}/") for folder in folders)


def absolute(path: Any) -> str:
    """The real path of an argument of Python's file functions."""
    return os.path.realpath(os.fsdecode(path))


def _size_and_time(path: str) -> tuple[int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns
