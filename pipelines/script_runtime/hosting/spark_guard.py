"""Keeps a script from overwriting, dropping or emptying existing data through Spark while it is only inspected.

Such a call is skipped unless the script created its target during this run. Later writes to that target are skipped too:
after a skipped DROP a CREATE would fail, and after a skipped TRUNCATE an INSERT would repeat rows.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from pyspark.sql import SparkSession

from pipelines.delivery.writes import capture
from pipelines.script_runtime.hosting.deletions import Deletions, is_within, place_of
from pipelines.script_runtime.hosting.targets import Target, database_target, declare, target_of
from pipelines.script_runtime.queries import redirects
from pipelines.scripts.deployment.libraries import OUR_PACKAGES, is_installed, top_package
from pipelines.spark import file_calls
from pipelines.tables.calls.changes import Change, Effect
from pipelines.tables.calls.methods import METHODS, PYTHON_PACKAGES, table_call
from pipelines.tables.formats import format_named, names_table
from pipelines.tables.writes.base import Write

# These are on the stack between a call and its check.
_SPARK_PACKAGES = ("pyspark", "py4j", *PYTHON_PACKAGES)
_PROXIES = (__name__, capture.__name__, redirects.__name__, file_calls.__name__)
_NEVER_OVERWRITTEN = ("noop", "console", "kafka")


def guard_jvm(deletions: Deletions) -> None:
    """From now on, skip what the script would delete through Spark or Hadoop, and record it in `deletions`."""
    guard = _SparkGuard(deletions)
    capture.skip_if(guard.skips_write)
    deletions.guard_hadoop(guard.substitute)


class _SparkGuard:
    def __init__(self, deletions: Deletions) -> None:
        self._deletions = deletions
        # All hold the keys of targets.
        self._created: set[str] = set()
        self._kept: set[str] = set()
        self._with_other_folders: set[str] = set()

    def skips_write(self, write: Write) -> bool:
        """Whether to leave out a call of `DataFrame.write` or `writeTo`."""
        place = _calling_place()
        if not place or (write.table is None and write.format in _NEVER_OVERWRITTEN):
            return False
        session = write.frame.sparkSession
        change = _change_of(write)
        target = database_target(write) or target_of(session, change)
        return self._skips(session, [(change, target)], place)

    def substitute(self, member: Any, arguments: tuple[Any, ...]) -> Callable[[], Any] | None:
        """A function that makes the result of a call to the JVM, if that call is to be left out."""
        place = _calling_place() if member.name in METHODS else ""
        if not place or (call := table_call(member, arguments)) is None:
            return None
        session = call.session
        changes = [(change, target_of(session, change)) for change in call.changes]
        return call.substitute if self._skips(session, changes, place) else None

    def _skips(self, session: SparkSession, changes: Sequence[tuple[Change, Target]], place: str) -> bool:
        for change, target in changes:
            if _destroys(change, target) and change.effect is not Effect.VACUUM:
                for key in target.keys:
                    self._deletions.overwritten.setdefault(key, place)
        kept = [(change, target) for change, target in changes if self._keeps(change, target)]
        for change, target in kept:
            self._deletions.skipped_calls.append(f"{target.label} ({place})")
            if change.effect is not Effect.VACUUM:
                self._kept.update(target.keys)
            if target.undeclared_url:
                declare(session, change, target)
        if kept:
            return True
        for change, target in changes:
            if change.effect.creates and not target.exists:
                self._created.update(target.keys[:1])
            if change.attaches_folder:
                self._with_other_folders.update(target.keys)
        return False

    def _keeps(self, change: Change, target: Target) -> bool:
        if not target.exists or self._is_new(target):
            return False
        if change.effect is Effect.CREATE and target.undeclared_url:
            return False
        was_kept = any(is_within(key, *self._kept, *self._deletions.skipped) for key in target.keys)
        return was_kept or _destroys(change, target)

    def _is_new(self, target: Target) -> bool:
        is_created = any(is_within(key, *self._created, *self._deletions.created) for key in target.keys)
        return is_created and self._with_other_folders.isdisjoint(target.keys)


def _destroys(change: Change, target: Target) -> bool:
    # In any mode, Spark's file formats empty the folder of a table that they create with rows.
    clears_folder = (
        change.effect is Effect.SAVE and bool(target.undeclared_url) and not format_named(change.format).has_versions
    )
    return change.effect.destroys or clears_folder


def _change_of(write: Write) -> Change:
    if write.mode == "overwrite":
        effect = Effect.MODIFY if write.is_insert else Effect.REPLACE
    else:
        effect = Effect.ADD if write.is_insert else Effect.SAVE
    path = write.option("path") or write.table_location
    change = Change(effect, table=write.table or "", path=path, format=write.format, options=write.options)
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
