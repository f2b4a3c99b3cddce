"""Tracks what a script creates while it is only inspected, and removes it afterwards.

Its first start must find things as the inspection did, or it would write its rows twice, or not at all.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from pyspark.sql import SparkSession

from pipelines.config.masking import without_secrets
from pipelines.script_runtime.hosting.created import (
    Created,
    CreatedCatalogTable,
    CreatedDatabaseTable,
    CreatedEntry,
    CreatedFolder,
    CreatedRows,
)
from pipelines.script_runtime.hosting.deletions import Deletions
from pipelines.script_runtime.hosting.python_files import is_within
from pipelines.script_runtime.hosting.targets import Target
from pipelines.scripts.deployment.check_journal import CheckJournal
from pipelines.spark.errors import CALL_ERRORS
from pipelines.spark.file_calls import comparable
from pipelines.tables.calls.changes import Change, Effect
from statestore.failpoints import reach

_SHARED = "someone else has written to it"
_NOT_REMOVED = "it could not be removed"
_WRITE_WAIT_S = 60.0
_WITHOUT_ROWS = (Effect.CREATE, Effect.DROP, Effect.REPAIR)


class Creations:
    """What one run of a script has created.

    keeps_empty: leave the tables without rows, and the databases, views and functions. A pipeline downstream may be
        deployed before this one's first start, and needs them. They go too if the first start has anything else to
        write, since the script may do that only while one of them is missing.
    lock: held during each call that may change something.
    is_closed: the removal has begun, so the script's threads must change nothing any more.
    has_any: after `remove`, whether the script had created anything.
    """

    def __init__(self, deletions: Deletions, journal: CheckJournal | None = None, *, keeps_empty: bool = False) -> None:
        self.keeps_empty = keeps_empty
        self.lock = threading.RLock()
        self.is_closed = self.has_any = False
        self._deletions, self._python_files = deletions, deletions.python_files
        self._journal = journal
        self._python_files.announce = self._announce
        self._created: list[Created] = []
        self._remains: list[str] = []

    def owns(self, change: Change, target: Target) -> bool:
        """Whether the script has created this existing target, and nobody else has written to it."""
        if rows := self._rows_of(target):
            return rows.is_own()
        entry, named = target.entry, self._entry_of(target)
        if entry is not None and entry.is_declared and named is None:
            return False
        if entry is not None and named is not None and (change.effect is Effect.REPAIR or entry.kind != "TABLE"):
            # A new database can have an old folder, which DROP would delete.
            return entry.kind != "DATABASE"
        folders = self._folders_around(target)
        return bool(folders) and folders[-1].is_own()

    @contextmanager
    def writing(self, session: SparkSession | None, changes: Sequence[tuple[Change, Target]]) -> Iterator[None]:
        """Record what the block does to these targets, which are missing or the script's own, or are only declared."""
        if session is None:
            yield
            return
        for change, target in changes:
            # Its source may have rows by the first start.
            self.keeps_empty &= change.is_literal or change.effect in _WITHOUT_ROWS
            for folder in self._folders_around(target):
                folder.is_own()
            if change.effect.creates and not target.exists:
                self._add_data(session, target)
        # What a failed call leaves may be another writer's, so it does not count as the script's.
        yield
        for change, target in changes:
            self._note_write(session, change, target)
        reach("check.written")

    def remove_with_session(self) -> None:
        """Remove the tables that cannot be removed without a session. Folders stay, since a later session may read them."""
        with self.lock:
            self.has_any |= bool(self._created)
            ending = [each for each in self._created if isinstance(each, CreatedEntry) and each.ends_with_session]
            # Dropping a managed table would delete its folder.
            spared = [each for each in ending if each.files is not None]
            self._remove(lambda each: not isinstance(each, CreatedFolder) and each not in spared)
            self._created = [each for each in self._created if each not in ending]

    def remove(self) -> list[str]:
        """Remove what the script has created. Returns what remains against our will, each with the reason."""
        self.is_closed = True
        self.has_any |= bool(self._created) or self._python_files.has_made_any
        if self.lock.acquire(timeout=_WRITE_WAIT_S):
            try:
                self._remove(lambda _each: True)
                self._remains += self._python_files.remove(keeps_folders=self.keeps_empty)
            finally:
                self.lock.release()
        else:
            self._remains += [f"{each.label} (the script was still writing)" for each in list(self._created)]
        if self._journal is not None:
            self._journal.close()
        return list(dict.fromkeys(map(without_secrets, self._remains)))

    def kept(self) -> list[str]:
        """What `remove` has left on purpose."""
        lasting = (each for each in self._created if not (isinstance(each, CreatedEntry) and each.ends_with_session))
        return list(dict.fromkeys(without_secrets(each.label) for each in lasting)) if self.keeps_empty else []

    def _announce(self, target: str) -> None:
        if self._journal is not None:
            self._journal.add(without_secrets(target))

    def _add_data(self, session: SparkSession, target: Target) -> None:
        if target.folder is not None:
            made = CreatedFolder(target.label, session, target.folder, self._python_files.created)
            if all(each.location != made.location for each in self._folders_around(target)):
                self._announce(made.location)
                self._created.append(made)
                self._python_files.by_spark[made.location] = made.is_own
        elif self._rows_of(target) is not None:
            return
        elif target.write is not None:
            self._announce(target.label)
            self._created.append(CreatedDatabaseTable(target.label, target.keys[0], target.write))
        elif target.entry is not None and target.entry.kind == "TABLE":
            self._announce(target.label)
            self._created.append(CreatedCatalogTable(target.label, session, target.entry))

    def _note_write(self, session: SparkSession, change: Change, target: Target) -> None:
        if rows := self._rows_of(target):
            # If they cannot be read, the table is named as one that remains.
            with suppress(*CALL_ERRORS):
                rows.note_write()
            return
        folders = self._folders_around(target)
        if change.is_of_files and folders and folders[-1].is_file():
            # The script may write it after the call, which the folders around it must not take for another writer.
            self._python_files.created.add(folders[-1].location)
        for folder in folders:
            folder.note_write(change)
        if folders:
            folders[-1].note_rows(session, change)
        entry = target.entry
        if entry is not None and not entry.is_declared and change.effect.creates:
            if earlier := self._entry_of(target):
                self._created.remove(earlier)
            made = CreatedEntry(target.label, session, entry, folders[-1] if folders else None)
            self._created.append(made)
            if not made.ends_with_session:
                self._announce(made.label)

    def _folders_around(self, target: Target) -> list[CreatedFolder]:
        """The created folders that hold the target's files, from the outermost on."""
        location = "" if target.folder is None else comparable(target.folder.url())
        folders = (each for each in self._created if isinstance(each, CreatedFolder))
        return sorted((each for each in folders if is_within(location, each.location)), key=lambda each: each.location)

    def _entry_of(self, target: Target) -> CreatedEntry | None:
        wanted = target.entry and (target.entry.kind, target.entry.key)
        entries = (each for each in self._created if isinstance(each, CreatedEntry))
        return next((each for each in entries if (each.entry.kind, each.entry.key) == wanted), None)

    def _rows_of(self, target: Target) -> CreatedRows | None:
        is_table = target.write is not None or (target.entry is not None and target.entry.kind == "TABLE")
        tables = (each for each in self._created if is_table and isinstance(each, CreatedRows))
        return next((each for each in tables if each.key in target.keys), None)

    def _remove(self, is_chosen: Callable[[Created], bool]) -> None:
        if self._leaves_work():
            self.keeps_empty = False
        chosen = [each for each in self._created if is_chosen(each) and (each.has_rows or not self.keeps_empty)]
        # All are checked first, since removing one changes the folders around it.
        checked = [(each, _obstacle(each.is_own, _SHARED)) for each in chosen]
        for each, obstacle in reversed(checked):
            reason = obstacle or _obstacle(each.remove, _NOT_REMOVED)
            if reason and not (isinstance(each, CreatedEntry) and each.ends_with_session):
                self._remains.append(f"{each.label} ({reason})")
            self._created.remove(each)

    def _leaves_work(self) -> bool:
        """Whether the first start has to write something that this run has skipped, or that is being removed."""
        has_rows = any(each.has_rows and not _is_declaration(each) for each in self._created)
        has_skipped = bool(self._deletions.skipped_calls or self._deletions.skipped)
        return has_rows or has_skipped or self._python_files.has_files()


def remains_notices(remains: Sequence[str]) -> list[str]:
    """What a command says of the things that it could not take back."""
    way_on = "a start may write the same again, so look at them first"
    return [f"the check of the script has left changes in {', '.join(remains)}; {way_on}"] if remains else []


def _is_declaration(created: Created) -> bool:
    return isinstance(created, CreatedEntry) and created.files is None


def _obstacle(step: Callable[[], bool], reason: str) -> str:
    """Empty if the step succeeds."""
    try:
        return "" if step() else reason
    except (*CALL_ERRORS, OSError):
        return _NOT_REMOVED
