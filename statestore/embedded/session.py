"""One ownership of a task: from fencing the owners before it to letting go. `StreamTask` has one at a time.

What is committed is Kafka's word: the input offsets of the consumer group, with a note beside them (`commitnote`) that
says where each changelog stands. Local stores are a cache. Opening:

    1  own       lock the folder and check the topics, so that a process that cannot run fences nobody; then
                 `init_transactions` of `<application>-<partition>`: an older owner cannot commit any more
    2  look      input offsets and note, and whether the inputs still have the records from there on
    3  restore   each store to the note's offset, from where it stands
    4  claim     commit the same offsets with a note of our own: an older owner sees it and keeps away

Committing:

    1  caches    what is only cached is logged, and may be forwarded to outputs
    2  send      where no changelog has lost its end: changelog records and outputs, and their delivery, for the
                 changelogs' offsets
    3  offsets   how far the input is processed, and the note
    4  commit    all of it, or none: from here on the commit exists
    5  apply     each store commits its changelog's offset

A crash before 4 drops all of it; one after it is found at the next opening as a store that stands behind its note.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import structlog

from statestore.config import StreamConfig
from statestore.context import StoreVersion
from statestore.embedded.changelogs import Changelogs
from statestore.embedded.offset_metadata import CommitNote
from statestore.embedded.record_collector import Outbox
from statestore.embedded.restore import Changelog, RestorePlan, is_loaded, load_store, plan_restore, restore_store
from statestore.errors import Fenced, InvalidConfig, InvariantBroken, RollforwardError, TaskCorrupted, Unavailable
from statestore.failpoints import reach
from statestore.inputs import Inputs
from statestore.kafka.groups import GroupOffsets, TopicPartition
from statestore.kafka.producer import (
    ABORT_S,
    ProducerFatal,
    ProducerFenced,
    TransactionAborted,
    TransactionalProducer,
)
from statestore.kafka.reader import OffsetsGone, Reader
from statestore.kinds.base import Kind
from statestore.kinds.version_log import VersionLog
from statestore.listener import RestoreListener
from statestore.local.checkpoint import ChangelogPosition
from statestore.local.directories import take_place
from statestore.local.directory_lock import FolderLock
from statestore.recovery.bulk_load import beside
from statestore.recovery.planner import Way
from statestore.rocks.errors import LockHeld
from statestore.runtime.clock import Moment, now_ms
from statestore.store import TransactionalMechanism
from statestore.taskstores import TaskStores, wipe_task
from statestore.typed.base import TypedStore

log = structlog.get_logger()

Store = TypedStore[Any, Any, Any] | Kind
# More than any chain of stores has members.
_FLUSHES_MAX = 100


@dataclass(frozen=True)
class Committed:
    """What the group has committed of a task's inputs: next offsets, and the newest note if there is one."""

    offsets: dict[TopicPartition, int]
    note: CommitNote | None
    input_ids: dict[str, str] = field(default_factory=dict)

    @classmethod
    def read(cls, config: StreamConfig, *, stable: bool = True) -> Committed:
        """`stable` waits for what an open transaction makes of them."""
        group = GroupOffsets(config.kafka, config.application)
        found = group.committed([(topic, config.partition) for topic in config.inputs], stable=stable)
        notes = [note for _, text in found.values() if (note := CommitNote.decode(text)) is not None]
        offsets = {where: offset for where, (offset, _) in found.items()}
        notes.sort(key=lambda note: note.number)
        # An input that was left out for some runs is only in its own, older note.
        input_ids = {topic: topic_id for note in notes for topic, topic_id in note.input_ids.items()}
        return cls(offsets, notes[-1] if notes else None, input_ids)


@dataclass(frozen=True)
class TaskParts:
    """What a task is made of, the same in each of its sessions."""

    config: StreamConfig
    stores: Sequence[Store]
    owner: str
    topic_configs: Mapping[str, Mapping[str, str]]
    listener: RestoreListener
    member: Callable[[], object] | None
    make_producer: Callable[..., TransactionalProducer]


@dataclass
class TaskSession:
    """`next` are the input offsets that the next commit says; `plans` tell how each store was restored.

    With an error out of any method it is of no more use but to be closed.
    """

    parts: TaskParts
    next: dict[TopicPartition, int] = field(default_factory=dict)
    note: CommitNote = field(default_factory=CommitNote)
    plans: dict[str, RestorePlan] = field(default_factory=dict)

    def __post_init__(self) -> None:
        config = self.parts.config
        # Before anything is asked: what the stores are restored to is of then, or newer.
        self._asked = Moment()
        self._kinds = {one.name: one.store if isinstance(one, TypedStore) else one for one in self.parts.stores}
        self._reader = Reader(config.kafka)
        self.inputs = Inputs(config, self._reader)
        self.topics = Changelogs(config, self._reader, self.parts.topic_configs)
        producer = self.parts.make_producer(config.kafka, config.transactional_id, transactions=config.exactly_once)
        self.outbox = Outbox(producer, self._reader, config.partition, {}, {})
        self.context = self._new_context()
        self._lock: FolderLock | None = None
        self._log = log.bind(application=config.application, task=config.partition)

    def _new_context(self) -> TaskStores:
        config = self.parts.config
        context = TaskStores(
            config.task_folder,
            sink=self.outbox.add,
            exactly_once=config.exactly_once,
            positions_in_changelog=config.positions_in_changelog,
            rocks=config.rocks,
            uncommitted_bytes_max=config.uncommitted_bytes_max,
        )
        context.version_at_ms = self._asked.at_ms
        return context

    # Opening.

    def open(self) -> None:
        """Steps 1 to 4. Raises `Fenced`, `Unrecoverable`, `Unavailable`."""
        config = self.parts.config
        # 1 Own.
        self._lock = self._lock_folder()
        self.topics.check(self._kinds.values())
        reach("program.before-init")
        self.outbox.producer.init()
        reach("program.after-init")
        # 2 Look.
        committed = Committed.read(config)
        self.next = self.inputs.resume(committed.offsets, committed.input_ids, self.topics.input_ids)
        changelogs = self.topics.look(self._kinds.values(), committed.note)
        if not committed.offsets:
            self.topics.require_empty(changelogs.values())
        self.note = committed.note or CommitNote()
        # 3 Restore.
        self._open_stores(committed.note, changelogs)
        self.topics.extend()
        reach("program.restored")
        # 4 Claim.
        self._claim()
        reach("program.claimed")

    def _open_stores(self, note: CommitNote | None, changelogs: Mapping[str, Changelog]) -> None:
        self.outbox.changelogs = {name: changelog.topic for name, changelog in changelogs.items()}
        # Without transactions, what was sent after the last commit is there for good.
        known = note.stores if note is not None and self.parts.config.exactly_once else {}
        try:
            self._restore_all(known, changelogs)
        except TaskCorrupted as error:
            # Nothing is deleted where a changelog does not give its store.
            for name, changelog in changelogs.items():
                plan_restore(name, StoreVersion(), known.get(name), changelog, self.context.now_ms())
            self._log.warning(
                "the local state is corrupted; restoring all stores from their changelogs", error=str(error)
            )
            self._release_stores()
            wipe_task(self.parts.config.task_folder)
            self.context = self._new_context()
            self._restore_all(known, changelogs)

    def _restore_all(self, known: Mapping[str, ChangelogPosition], changelogs: Mapping[str, Changelog]) -> None:
        """First a plan for every store: where there is none, what is on disk stays as it is, for whoever reads it there."""
        self.context.restoring = True
        for store in self.parts.stores:
            self._open_if_whole(store, logged=store.name in changelogs)
        for name, changelog in changelogs.items():
            self.plans[name] = self._plan(name, changelog, known.get(name))
        self._plan_histories(known, changelogs)
        if any(self._changes_disk(name) for name in changelogs):
            self.context.restore_begins()
        for store in self.parts.stores:
            if not store.is_open() or self._begins_anew(store.name):
                self._empty(store)
        many = {name: log for name, log in changelogs.items() if is_loaded(self._kinds[name], self.plans[name])}
        try:
            if many:
                self._load(many)
            for name, changelog in changelogs.items():
                if name not in many:
                    self._restore(name, changelog)
        except OffsetsGone as error:
            # The broker has deleted its head since the plan was made.
            raise Unavailable("changelog records were deleted during the restore", error=error) from error
        self.context.restored()

    def _open_if_whole(self, store: Store, *, logged: bool) -> None:
        """Open a store, but none that belongs to no commit, and none that is new: others would read it as empty."""
        persistent = self._kinds[store.name].persistent()
        try:
            if logged and persistent and self.context.version(store.name, persistent=True) is None:
                return
            store.init(self.context)
        except TaskCorrupted as error:
            self._log.warning(
                "the local store is corrupted; restoring it from its changelog", store=store.name, error=str(error)
            )

    def _empty(self, store: Store) -> None:
        """Open a store without what is there of it."""
        if store.is_open():
            store.close()
        self.context.wipe(store.name)
        store.init(self.context)

    def _changes_disk(self, name: str) -> bool:
        return self._kinds[name].persistent() and self.plans[name].way is not Way.NOTHING

    def _begins_anew(self, name: str) -> bool:
        return name in self.plans and self._kinds[name].persistent() and self.plans[name].way is Way.FULL_REPLAY

    def _lock_folder(self) -> FolderLock:
        try:
            return FolderLock(self.parts.config.task_folder)
        except LockHeld as error:
            raise Unavailable(
                "the task's state folder is locked by another process",
                folder=self.parts.config.task_folder,
                hint="that process keeps running; stop it first, or use another folder to take the task over",
            ) from error
        except OSError as error:
            kind = Unavailable if error.errno in (errno.ENOSPC, errno.EDQUOT) else InvalidConfig
            raise kind(
                "cannot write to the task's state folder",
                folder=self.parts.config.task_folder,
                error=error.strerror,
                hint="check the path, its permissions and the free disk space",
            ) from error

    def _plan(
        self, name: str, changelog: Changelog, committed: ChangelogPosition | None, *, anew: bool = False
    ) -> RestorePlan:
        kind = self._kinds[name]
        local = kind.committed_version if kind.is_open() and not anew else StoreVersion()
        plan = plan_restore(name, local, committed, changelog, self.context.now_ms())
        noted = self.note.stores.get(name)
        if noted is None or noted.topic_id != changelog.topic_id:
            return plan
        return replace(plan, stream_time_ms=self.note.stream_times.get(name, -1))

    def _plan_histories(self, known: Mapping[str, ChangelogPosition], changelogs: Mapping[str, Changelog]) -> None:
        """A versioned store and its history changelog share their data: if one starts from nothing, both do."""
        for history in self._kinds.values():
            if not isinstance(history, VersionLog):
                continue
            owner, own = self.plans[history.owner.name], self.plans[history.name]
            if owner.way is Way.FULL_REPLAY or (own.way is Way.FULL_REPLAY and own.start < own.end):
                for name in (history.owner.name, history.name):
                    if self.plans[name].way is not Way.FULL_REPLAY:
                        self.plans[name] = self._plan(name, changelogs[name], known.get(name), anew=True)

    def _load(self, changelogs: Mapping[str, Changelog]) -> None:
        """Load these stores into a copy of the task's database, and go on with that."""
        config, records = self.parts.config, {}
        # What a store writes as it is closed belongs into the copy.
        self._close_stores()
        with beside(self.context.committed, config.rocks, copied=self.context.database) as database:
            for name, changelog in changelogs.items():
                records[name] = load_store(
                    self._kinds[name],
                    self.plans[name],
                    changelog,
                    database,
                    self._reader,
                    self.parts.listener,
                    asked=self._asked,
                    piece_bytes=config.rocks.write_buffer_bytes,
                )
        self.context.close()
        take_place(self.context.committed, points="load")
        self.context = self._new_context()
        self.context.restoring = True
        for store in self.parts.stores:
            # A corrupted one would be emptied and not loaded again: let all of it be.
            store.init(self.context)
        for name in changelogs:
            self.context.count("restore-total", name, records[name])
            self._is_open(name, records[name])

    def _restore(self, name: str, changelog: Changelog) -> None:
        kind, plan = self._kinds[name], self.plans[name]
        records = restore_store(kind, plan, changelog, self._reader, self.parts.listener, self._asked)
        self._is_open(name, records)

    def _is_open(self, name: str, records: int) -> None:
        plan = self.plans[name]
        self.outbox.offsets[name] = plan.end
        self._log.info("store opened", store=name, way=plan.way.value, reason=plan.reason, records=records)

    def _claim(self) -> None:
        task = self.parts.config.transactional_id
        try:
            self.outbox.send()
            self._commit_offsets()
        except ProducerFenced as error:
            raise Fenced("another instance has taken over the task", task=task, error=error) from error
        except (TransactionAborted, ProducerFatal) as error:
            raise Unavailable("could not commit the offsets that claim the task", task=task, error=error) from error

    # Committing.

    def flush_caches(self) -> None:
        """Step 1: until nothing is only cached. A flush listener may put into a store that was flushed before its own."""
        for _ in range(_FLUSHES_MAX):
            if not sum(store.flush_cache() for store in self.parts.stores):
                break
        else:
            raise InvariantBroken(
                "the record caches are still dirty after repeated flushes",
                task=self.parts.config.transactional_id,
                flushes=_FLUSHES_MAX,
                hint="check for a flush listener whose writes trigger it again",
            )
        reach("program.cache-flushed")

    def transaction(self) -> None:
        """Steps 2 to 4. Raises `Fenced`, or an error of the producer that leaves the outcome open."""
        # However long this process sleeps from here on: nothing behind the commit is committed before.
        self.context.version_at_ms = now_ms()
        self.inputs.require_no_loss()
        self.outbox.deliver()
        self._commit_offsets()
        reach("program.committed")

    def _commit_offsets(self) -> None:
        config, member = self.parts.config, self.parts.member
        stores = {
            name: ChangelogPosition(self._kinds[name].committed_version.topic_id, offset)
            for name, offset in self.outbox.offsets.items()
        }
        times = {name: at for name in stores if (at := self._kinds[name].stream_time_ms) >= 0}
        self.note = CommitNote(self.parts.owner, self.note.number + 1, stores, times, self.topics.input_ids)
        self.outbox.producer.send_offsets(
            config.application, self.next, note=self.note.encode(), member=None if member is None else member()
        )
        reach("program.offsets-sent")
        self.outbox.producer.commit()
        self.outbox.ended()

    def apply(self) -> None:
        """Step 5."""
        for store in self.parts.stores:
            store.commit(self.outbox.offsets.get(store.name))
            reach("program.in-apply")
        reach("program.applied")

    @property
    def failed(self) -> list[str]:
        """The stores of which a write has failed since the last commit."""
        return [name for name, kind in self._kinds.items() if kind.failed]

    @property
    def uncommitted_bytes(self) -> int:
        """What waits to be sent, and changes in memory that do not spill to disk."""
        kinds = [kind for kind in self._kinds.values() if _in_memory(kind)]
        return self.outbox.bytes + sum(kind.uncommitted_memory_bytes() for kind in kinds)

    # Closing.

    def close(self) -> None:
        """Drop what is uncommitted, release the folder, and abort what is open, so that no reader waits for it."""
        try:
            self._release_stores()
        finally:
            if self._lock is not None:
                self._lock.close()
            self.outbox.producer.close(abort_within_s=ABORT_S)

    def _release_stores(self) -> None:
        self._roll_back()
        self.context.close()

    def _close_stores(self) -> None:
        self._roll_back()
        for store in self.parts.stores:
            store.close()

    def _roll_back(self) -> None:
        """Of every store that is open: a cache would write what is in it as it is closed."""
        for store in self.parts.stores:
            if store.is_open():
                with suppress(RollforwardError):
                    store.rollback()


def _in_memory(kind: Kind) -> bool:
    return kind.transactional() and (not kind.persistent() or kind.mechanism is TransactionalMechanism.INDEXED_BATCH)
