"""Keeps a script from changing anything that exists through Spark while it is only inspected.

A call that is no known read runs only if each of its targets is missing, or was created by the script during this run.
"""

import sys
import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

from pyspark.sql import SparkSession

from pipelines.delivery.writes import capture
from pipelines.script_runtime.hosting.creations import Creations
from pipelines.script_runtime.hosting.deletions import Deletions, place_of
from pipelines.script_runtime.hosting.targets import Target, database_target, declare, only_declares, target_of
from pipelines.script_runtime.queries import redirects
from pipelines.scripts.deployment.libraries import OUR_PACKAGES, is_installed, top_package
from pipelines.spark import file_calls
from pipelines.spark.hadoop import Folder
from pipelines.spark.literal_frames import is_literal
from pipelines.tables.calls.changes import Change, Effect
from pipelines.tables.calls.methods import METHODS, PYTHON_PACKAGES, table_call
from pipelines.tables.calls.unlisted import unlisted_call
from pipelines.tables.formats import format_named, names_table
from pipelines.tables.writes.base import Write

# These are on the stack between a call and its check.
_SPARK_PACKAGES = ("pyspark", "py4j", *PYTHON_PACKAGES)
_PROXIES = (__name__, capture.__name__, redirects.__name__, file_calls.__name__)
_STORING_NOTHING = ("noop", "console")


def guard_jvm(deletions: Deletions, creations: Creations) -> None:
    """From now on, skip what the script would change through Spark or Hadoop, and record it in `deletions`.

    What it creates is recorded in `creations`.
    """
    _CheckGuard(deletions, creations).install(deletions)


class SparkGuard(ABC):
    """Finds the script's calls to the JVM that are not known to change nothing. A subclass runs or skips them."""

    def install(self, deletions: Deletions, *, is_sandboxed: bool = False) -> None:
        """From now on, take such calls. `deletions` gets those of files, which run if Hadoop `is_sandboxed`."""
        capture.guard_all(self._on_write)
        deletions.guard_hadoop(self._substitute, is_sandboxed=is_sandboxed)

    @abstractmethod
    def _write(self, write: Write, place: str) -> None:
        """Run or skip a call of `DataFrame.write` or `writeTo`, which is at this place in the script."""

    @abstractmethod
    def _call(
        self,
        session: SparkSession | None,
        changes: Sequence[Change],
        place: str,
        run: Callable[[], Any],
        substitute: Callable[[], Any],
    ) -> Any:
        """The result of `run` or of `substitute`, for any other call."""

    def _before_stop(self) -> None:  # noqa: B027
        """Called when the script stops its Spark context."""

    def _on_write(self, write: Write) -> None:
        place = _calling_place()
        if not place or (write.table is None and write.format in _STORING_NOTHING):
            write.plain()
        else:
            self._write(write, place)

    def _substitute(
        self, member: Any, arguments: tuple[Any, ...], caller: FrameType, run: Callable[[], Any]
    ) -> Callable[[], Any] | None:
        """A function that runs or skips a call to the JVM, unless that is known to change nothing."""
        if member.name == "stop" and caller.f_globals.get("__name__") == "pyspark.core.context":
            self._before_stop()
        is_direct = _is_direct(caller)
        if not (is_direct or member.name in METHODS) or not (place := _calling_place()):
            return None
        call = table_call(member, arguments) if member.name in METHODS else None
        if call is None and is_direct:
            call = unlisted_call(member, arguments)
        if call is None or not call.changes:
            return None
        return partial(self._call, call.session, call.changes, place, run, call.substitute)


class _CheckGuard(SparkGuard):
    def __init__(self, deletions: Deletions, creations: Creations) -> None:
        self._deletions = deletions
        self._creations = creations

    def _before_stop(self) -> None:
        self._creations.remove_with_session()

    def _write(self, write: Write, place: str) -> None:
        session, change = write.frame.sparkSession, change_of(write)
        if self._creations.keeps_empty:
            change = replace(change, is_literal=is_literal(write.frame))
        with self._creations.lock:
            target = database_target(write) or target_of(session, change)
            self._run_or_skip(session, [(change, target)], place, write.plain, lambda: None)

    def _call(
        self,
        session: SparkSession | None,
        changes: Sequence[Change],
        place: str,
        run: Callable[[], Any],
        substitute: Callable[[], Any],
    ) -> Any:
        with self._creations.lock:
            targets = [(change, target_of(session, change)) for change in changes]
            return self._run_or_skip(session, targets, place, run, substitute)

    def _run_or_skip(
        self,
        session: SparkSession | None,
        changes: Sequence[tuple[Change, Target]],
        place: str,
        run: Callable[[], Any],
        substitute: Callable[[], Any],
    ) -> Any:
        if self._creations.is_closed:
            return substitute()
        for change, target in changes:
            if _destroys(change, target) and change.effect is not Effect.VACUUM:
                # Renaming a file or a folder counts as deleting it.
                places = self._deletions.attempted if change.is_of_files else self._deletions.overwritten
                for key in target.keys:
                    places.setdefault(key, place)
        kept = [(change, target) for change, target in changes if not self._allows(session, change, target)]
        if not kept:
            with self._creations.writing(session, changes):
                return run()
        for change, target in kept:
            # A start skips such a call too.
            if not (change.if_missing and target.is_found):
                self._deletions.can_write_elsewhere |= bool(target.keys) and not change.attaches_folder
                self._deletions.skipped_calls.append(f"{target.label} ({place})")
            if session is not None and target.undeclared_url:
                with self._creations.writing(session, [(change, target)]):
                    declare(session, change, target)
        return substitute()

    def _allows(self, session: SparkSession | None, change: Change, target: Target) -> bool:
        if change.attaches_folder:
            # Dropping the table could then delete that folder.
            return False
        if target.exists:
            return only_declares(change, target) or self._creations.owns(change, target)
        return session is None or not self._joins_dataset(session, change, target)

    def _joins_dataset(self, session: SparkSession, change: Change, target: Target) -> bool:
        """Whether the files of this missing target would be part of a dataset that exists."""
        if target.folder is None or not change.effect.creates:
            return False
        datasets, url = self._deletions.datasets, target.folder.url()
        listing = partial(Folder, session, options=change.options)
        # A stream may be waiting for the first file in its folder.
        if change.effect is not Effect.CREATE and datasets.is_deployed(url, listing):
            return True
        return datasets.would_hold(url, "" if change.is_of_files else change.format or "parquet", listing)


def _is_direct(caller: FrameType) -> bool:
    """Whether the frame may call any method of the JVM. PySpark's own calls are known, except those of its catalog."""
    is_known = top_package(caller) in ("pyspark", "py4j", *OUR_PACKAGES)
    return not is_known or caller.f_globals.get("__name__") == "pyspark.sql.catalog"


def _destroys(change: Change, target: Target) -> bool:
    # In any mode, Spark's file formats empty the folder of a table that they create with rows.
    clears_folder = (
        change.effect is Effect.SAVE and bool(target.undeclared_url) and not format_named(change.format).has_versions
    )
    return change.effect.destroys or clears_folder


def change_of(write: Write) -> Change:
    """What a batch write would do."""
    if write.mode == "overwrite":
        effect = Effect.MODIFY if write.is_insert else Effect.REPLACE
    else:
        effect = Effect.ADD if write.is_insert else Effect.SAVE
    path = write.option("path") or write.table_location
    change = Change(effect, table=write.table or "", path=path, format=write.format, options=write.options)
    change = replace(change, if_missing=write.mode == "ignore")
    if write.table is None and write.format == "kafka":
        return replace(change, about=f"topic {write.option('topic')}" if write.option("topic") else "")
    if write.table is None and names_table(write.format, path):
        return replace(change, table=path, path="")
    return change


def _calling_place() -> str:
    """The file and line of the script that makes the current call to Spark; empty if Rollforward makes it."""
    frames = []
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if top_package(frame) in _SPARK_PACKAGES or frame.f_globals.get("__name__") in _PROXIES:
            continue
        if top_package(frame) in OUR_PACKAGES:
            break
        if not is_installed(Path(frame.f_code.co_filename)):
            return place_of(frame)
        frames.append(frame)
    return place_of(frames[0]) if frames else ""
