"""Keeps a script from deleting or writing existing files while it is only inspected, and records what it tried.

Many scripts begin by removing their checkpoint and output, which may be those of a running job. At that point no query
has named them, so every deletion is skipped unless the script created the path during this run. This guards against
accidents: it sees neither other programs, such as `rm`, nor the clients of an object storage. `spark_guard` does the
same for what Spark would change.
"""

import ast
import builtins
import io
import linecache
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

from pipelines.config.masking import without_secrets
from pipelines.script_runtime.hosting.datasets import Datasets
from pipelines.script_runtime.hosting.python_files import PythonFiles, absolute, is_within
from pipelines.script_runtime.hosting.stored_files import ReplacedFunction
from pipelines.scripts.deployment.libraries import calling_user_frame
from pipelines.scripts.deployment.notices import Notice
from pipelines.spark.file_calls import Substitute, intercept_file_calls
from statestore.errors import RollforwardError

_DELETING = re.compile(r"rmtree|remove|unlink|rmdir|rm|delete")
_TESTING = re.compile(r"exists|is_?dir|isDirectory")
_LISTED_MAX = 10


class Deletions:
    """What a script has done to absolute paths and URLs.

    attempted: those that it has tried to delete, or would delete if they existed, each with the place in its code.
    skipped: those among them that were kept.
    temporary: the folders that `tempfile` has made for it.
    python_files: the files and folders that Python has written for it.
    overwritten: those in which it has asked Spark to overwrite or delete data, each with the place in its code.
    skipped_calls: the target and the place of each call to Spark that was left out.
    can_write_elsewhere: one of those calls would have run on a new location.
    withheld: the files for which the script has got a scratch file, or to which a rename was left out.
    """

    def __init__(self) -> None:
        self.attempted: dict[str, str] = {}
        self.skipped: set[str] = set()
        self.python_files = PythonFiles()
        self.temporary = self.python_files.temporary
        self.overwritten: dict[str, str] = {}
        self.skipped_calls: list[str] = []
        self.can_write_elsewhere = False
        self.withheld: set[str] = set()
        self.datasets = Datasets(self.python_files)

    def guard_python(self) -> None:
        """From now on, skip the deletions through `os`, `shutil` and `pathlib`, and the writes through `open`."""
        sys.addaudithook(self.python_files.audit)
        for name in ("remove", "unlink", "rmdir", "rename", "replace", "mkdir"):
            setattr(os, name, _Guarded(f"os:{name}", self))
        vars(shutil)["rmtree"] = _Guarded("shutil:rmtree", self)
        for name in ("copymode", "copystat"):
            setattr(shutil, name, _CopyStatus(f"shutil:{name}", self))
        vars(os)["stat"] = _Stat("os:stat", self)
        for module in (builtins, io):
            vars(module)["open"] = _Open(f"{module.__name__}:open", self)

    def guard_hadoop(self, substitute: Substitute, *, is_sandboxed: bool = False) -> None:
        """From now on, skip the deletions through Hadoop's file systems, and the calls that `substitute` takes.

        is_sandboxed: those file systems delete nothing real, so their deletions are only recorded.
        """

        def skips(path: str, exists: bool, caller: FrameType, is_of_file_system: bool) -> bool:
            return self._skips_deletion(path, exists and not (is_sandboxed and is_of_file_system), caller)

        intercept_file_calls(calling_user_frame, skips, self.note_missing, substitute)

    def notices(
        self, command: str, mask: Callable[[str], str], when: str = "every start of the pipeline will"
    ) -> list[str]:
        """What this command has skipped, without the secrets that `mask` removes."""
        notices: list[str] = []
        for verb, subjects in (("delete", sorted(self.skipped)), ("overwrite, drop or change", self.skipped_calls)):
            heading = f"{command} has not let the script {verb} these, but {when}"
            notices += [Notice(f"{heading}: {each}", heading, each).masked(mask) for each in _listed(subjects)]
        return notices

    def has_skipped(self, label: str) -> bool:
        """Whether a call was left out whose target has this label."""
        return any(each.startswith(f"{label} (") for each in self.skipped_calls)

    def explained(self, error: RollforwardError, mask: Callable[[str], str]) -> RollforwardError:
        """The script's error, with a hint at the skipped calls that may have caused it."""
        if not self.skipped_calls:
            return error
        hint = (
            f"the script's changes to {mask(', '.join(_listed(self.skipped_calls)))} were skipped; "
            "if it needs their result, make them yourself and have the script leave out what is done"
        )
        if self.can_write_elsewhere:
            hint += ", or let it write to a new location"
        return type(error)(error.message, **error.fields, hint="; ".join(filter(None, (error.hint, hint))))

    def skips(self, function: str, path: str, caller: FrameType, destination: str = "") -> bool:
        """Whether to leave out this call of one of Python's functions. Only a rename has a `destination`."""
        exists = os.path.lexists(path)
        if function == "mkdir":
            if not exists:
                self.python_files.note_own(path)
            # The script believes that the folder is gone.
            return exists and is_within(path, *self.skipped)
        if not exists and path in self.withheld:
            # The script believes that it has written this file.
            return not destination or self._withhold(destination, caller)
        if destination:
            return self._skips_rename(path, destination, caller)
        return self._skips_deletion(path, exists, caller)

    def _skips_rename(self, source: str, destination: str, caller: FrameType) -> bool:
        exists, own = os.path.lexists(source), self.python_files
        if not (os.path.isfile(source) and own.may_move(source)) and self._skips_deletion(source, exists, caller):
            return self._withhold(destination, caller)
        moved = [source, *map(str, Path(source).rglob("*"))] if exists else []
        moves = {old: destination + old.removeprefix(source) for old in moved}
        if any(not own.may_move(old) or self._keeps_file(new) for old, new in moves.items() if not os.path.isdir(old)):
            return self._withhold(destination, caller)
        for old, new in moves.items():
            if not os.path.lexists(new):
                (own.note_own if os.path.isdir(old) else own.note_file)(new)
        return False

    def stand_in(self, given: Any) -> str:
        """The file or folder that the script gets in place of this argument of a file function; empty if there is none."""
        return ""

    def redirect(self, path: str, *, keeps_content: bool) -> str:
        """The `stand_in` for a file that the script is about to write; empty if it gets none."""
        return ""

    def skips_writing(self, path: str, caller: FrameType) -> bool:
        """Whether to keep the script from a file that it opens for writing."""
        if self._keeps_file(path):
            return self._withhold(path, caller)
        if not os.path.lexists(path):
            self.python_files.note_file(path)
        return False

    def _keeps_file(self, path: str) -> bool:
        if self.python_files.may_change(path):
            return False
        return os.path.isfile(path) if os.path.lexists(path) else self.datasets.would_hold(path)

    def _withhold(self, path: str, caller: FrameType) -> bool:
        self.withheld.add(path)
        self.can_write_elsewhere = True
        self.skipped_calls.append(f"{path} ({place_of(caller)})")
        return True

    def note_missing(self, path: str, caller: FrameType) -> None:
        """Record a path that the script has looked for in vain, if it would have deleted it."""
        if _deletes_if_found(caller):
            self._skips_deletion(path, False, caller)

    def _skips_deletion(self, path: str, exists: bool, caller: FrameType) -> bool:
        self.attempted.setdefault(path, place_of(caller))
        if not exists or self.python_files.owns(path):
            return False
        self.skipped.add(path)
        return True


class _Guarded(ReplacedFunction):
    def __init__(self, name: str, deletions: Deletions) -> None:
        super().__init__(name)
        self._deletions = deletions

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        path = arguments[0] if arguments else keywords.get("path", keywords.get("src"))
        if path and (caller := calling_user_frame()):
            if (folder := keywords.get("dir_fd", keywords.get("src_dir_fd"))) is not None:
                path = f"/proc/self/fd/{folder}/{os.fsdecode(path)}"
            is_rename = self.__name__ in ("rename", "replace")
            destination = absolute(keywords.get("dst") or arguments[1]) if is_rename else ""
            if self._deletions.skips(self.__name__, absolute(path), caller, destination):
                return None
        return self.__wrapped__(*arguments, **keywords)


class _Stat(_Guarded):
    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        if arguments and "dir_fd" not in keywords and (copy := self._deletions.stand_in(arguments[0])):
            arguments = copy, *arguments[1:]
        try:
            return self.__wrapped__(*arguments, **keywords)
        except FileNotFoundError:
            if arguments and arguments[0] and (caller := calling_user_frame()):
                self._deletions.note_missing(absolute(arguments[0]), caller)
            raise


class _CopyStatus(_Guarded):
    """Leaves out the last step of a copy whose content went to a scratch file."""

    def __call__(self, src: Any, dst: Any, **keywords: Any) -> Any:
        is_elsewhere = absolute(dst) in self._deletions.withheld or self._deletions.stand_in(dst)
        return None if is_elsewhere else self.__wrapped__(src, dst, **keywords)


class _Open(_Guarded):
    """Gives the script a scratch file in place of one that it opens for writing, and that exists or would join a dataset."""

    def __call__(self, file: Any, mode: str = "r", *arguments: Any, **keywords: Any) -> Any:
        writes = isinstance(file, str | bytes | os.PathLike) and not set(mode).isdisjoint("wax+")
        caller = calling_user_frame() if writes else None
        # As for /dev/stdout, such a name can lead to a regular file.
        if caller is None or os.fsdecode(file).startswith(("/dev/std", "/dev/fd/", "/proc/")):
            return self.__wrapped__(self._deletions.stand_in(file) or file, mode, *arguments, **keywords)
        exists = os.path.exists(absolute(file))
        fails = "x" in mode if exists else "r" in mode
        if not fails and (copy := self._deletions.redirect(absolute(file), keeps_content="w" not in mode)):
            return self.__wrapped__(copy, mode, *arguments, **keywords)
        if fails or not self._deletions.skips_writing(absolute(file), caller):
            return self.__wrapped__(self._deletions.stand_in(file) or file, mode, *arguments, **keywords)
        with tempfile.NamedTemporaryFile() as scratch:
            if exists and "+" in mode:
                shutil.copyfile(file, scratch.name)
            return self.__wrapped__(scratch.name, mode.replace("x", "w"), *arguments, **keywords)


def place_of(frame: FrameType) -> str:
    """The name of the file and the line that the frame runs."""
    return f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"


def _listed(subjects: list[str]) -> list[str]:
    distinct = list(dict.fromkeys(map(without_secrets, subjects)))
    rest = len(distinct) - _LISTED_MAX
    return [*distinct[:_LISTED_MAX], f"{rest} more"] if rest > 0 else distinct


def _deletes_if_found(caller: FrameType) -> bool:
    """Whether the caller is in the condition of a statement like `if os.path.exists(path): shutil.rmtree(path)`."""
    lines = linecache.getlines(caller.f_code.co_filename, caller.f_globals)
    is_template = not caller.f_code.co_filename.endswith(".py") and caller.f_globals.get("__name__") != "__main__"
    if is_template or not _TESTING.search("".join(lines[caller.f_lineno - 1 : caller.f_lineno])):
        return False
    for node in ast.walk(ast.parse("".join(lines))):
        if isinstance(node, ast.If) and node.test.lineno <= caller.f_lineno <= (node.test.end_lineno or 0):
            # Conditions before the last one hold, or the script would not have looked.
            last = node.test.values[-1] if isinstance(node.test, ast.BoolOp) else node.test
            body = [inner for each in node.body for inner in (each.body if isinstance(each, ast.Try) else [each])]
            deleted = {_path_of(each.value, _DELETING) for each in body if isinstance(each, ast.Expr)}
            return _path_of(last, _TESTING) in deleted - {""}
    return False


def _path_of(call: ast.expr, functions: re.Pattern[str]) -> str:
    """The source text of the path in a call such as `exists(path)` or `Path(path).exists()`. Empty for other code."""
    if not isinstance(call, ast.Call):
        return ""
    owner, _, function = ast.unparse(call.func).rpartition(".")
    path = ast.unparse(call.args[0]) if call.args else owner
    return re.sub(r"^(?:str|[\w.]*Path)\((.*)\)$", r"\1", path) if functions.fullmatch(function) else ""
