"""Sends the files that a previewed script writes through Python to its side's scratch space, in the driver and the workers.

They lie among those that Spark writes, so each sees the other's. Folders are really made, and libraries that write from
native code are not seen.
"""

import hashlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any

from pipelines.script_runtime.hosting.deletions import Deletions, place_of
from pipelines.script_runtime.hosting.python_files import absolute, is_within
from pipelines.spark.sandbox import local_files

_WRITTEN, _DELETED = "python-written", "python-deleted"


class ScratchFiles(Deletions):
    """Those of the side with this folder. All its processes note their writes and deletions there."""

    def __init__(self, side: Path) -> None:
        super().__init__()
        self._side, self._root = side, str(local_files(side))

    def stand_in(self, given: Any) -> str:
        copy = self._root + absolute(given) if isinstance(given, str | bytes | os.PathLike) else ""
        return copy if os.path.lexists(copy) else ""

    def redirect(self, path: str, *, keeps_content: bool) -> str:
        if self._is_private(path):
            return ""
        copy = self._root + path
        if not os.path.lexists(copy):
            os.makedirs(os.path.dirname(copy), exist_ok=True)
            if keeps_content and os.path.isfile(path):
                shutil.copyfile(path, copy)
        self._note(_WRITTEN, path)
        return copy

    def skips(self, function: str, path: str, caller: FrameType, destination: str = "") -> bool:
        if function == "mkdir" and os.path.lexists(path) and not self._is_private(path) and not _has_files(path):
            # The other side may have made it.
            return True
        if function == "mkdir" or (self._is_private(path) and self._is_private(destination or path)):
            return not is_within(path, str(self._side.parent)) and super().skips(function, path, caller, destination)
        copy = self.stand_in(path)
        for file in _files(copy or path) if destination else ():
            moved = destination + file.removeprefix(copy or path)
            shutil.copyfile(file, self.redirect(moved, keeps_content=False) or moved)
        if copy:
            (shutil.rmtree if os.path.isdir(copy) else os.remove)(copy)
        if not os.path.lexists(path):
            return bool(copy) or super().skips(function, path, caller, destination)
        if _has_files(path) and not self._is_private(path) and not self.python_files.made(path):
            self._note(_DELETED, path)
        # Even in a folder that it has made, a file is someone else's.
        self.attempted.setdefault(path, place_of(caller))
        self.skipped.add(path)
        return True

    def deleted(self) -> set[str]:
        """The real files and folders that the side would have deleted or moved."""
        return self._noted(_DELETED)

    def digests(self) -> dict[str, str]:
        """A hash of each file that the side has written and kept."""
        found = {}
        for path in self._noted(_WRITTEN):
            if os.path.isfile(self._root + path):
                with open(self._root + path, "rb") as file:
                    found[path] = hashlib.file_digest(file, "sha256").hexdigest()
        return found

    def _is_private(self, path: str) -> bool:
        """Whether it is the side's own, a library's, or no regular file."""
        is_special = os.path.lexists(path) and not (os.path.isfile(path) or os.path.isdir(path))
        return is_special or is_within(path, str(self._side.parent)) or self.python_files.is_temporary(path)

    def _note(self, journal: str, path: str) -> None:
        with open(self._side / journal, "ab") as file:
            file.write(os.fsencode(path) + b"\0")

    def _noted(self, journal: str) -> set[str]:
        file = self._side / journal
        return set(map(os.fsdecode, filter(None, file.read_bytes().split(b"\0")))) if file.exists() else set()


def _files(path: str) -> Iterator[str]:
    """The file at this path, or all in the folder."""
    if os.path.isfile(path):
        yield path
    yield from (os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names)


def _has_files(path: str) -> bool:
    return any(_files(path))
