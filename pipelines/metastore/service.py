"""A service's metastore in the current process: reads the command log, validates statements and writes commands.

The write protocol, numbered as in `Metastore._attempt`:

    1  create a producer with the service's transactional id
    2  init, which fences all other writers and ends their open transaction
    3  begin a transaction
    4  get the log's end offset; no one can append now without fencing this writer
    5  apply all commands before that offset to the projection
    6  validate the statement against the projection, and sign its changes
    7  announce them to this machine's database (`trust.py`), and produce the command
    8  commit; if another writer has fenced this one, start again at step 1

A stranger to the service (`membership.py`) is rejected before step 1, so it fences nobody.

This needs only Kafka and a database, so a CLI command runs the protocol itself. `rollforward serve` runs it for HTTP
clients.

A client that gets no response looks up its idempotency key, or resends the statement with the same key. After step 2 no
earlier attempt is in flight, so after step 5 the statement is either in the log or never will be.

After step 8 the statement is final. If the database then fails, the outcome says that it is logged but not applied
here.
"""

import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import orjson
import structlog
from sqlalchemy import Engine
from sqlalchemy.exc import SQLAlchemyError
from tenacity import RetryCallState, Retrying, retry_if_exception_type, stop_after_attempt, wait_random_exponential

from pipelines.config.settings import Settings
from pipelines.metastore import backup, signing, trust
from pipelines.metastore.backup import Backup, RestoreEffect
from pipelines.metastore.checkpoint import checkpoint_values
from pipelines.metastore.command import CHECKPOINT, PIPELINE, Command, Head, Unreadable, decode, encode
from pipelines.metastore.database import unavailable
from pipelines.metastore.decide import decide
from pipelines.metastore.degraded import Fault, Reason
from pipelines.metastore.deploy import KafkaResources
from pipelines.metastore.log import VALUE_BYTES_MAX, CommandLog
from pipelines.metastore.membership import (
    IDENTITY,
    Grant,
    Identity,
    grant_of,
    identity_of,
    is_member,
    is_stranger,
    not_a_member,
)
from pipelines.metastore.pipeline_body import PipelineBody
from pipelines.metastore.projection import Position, Snapshot
from pipelines.metastore.reader import MetastoreReader
from pipelines.metastore.replay import Replay
from pipelines.metastore.rows import Applied, Definition
from pipelines.metastore.source_schemas import completed
from pipelines.metastore.spark_exposure import require_private_deploy
from pipelines.metastore.standing_warnings import StandingWarnings
from pipelines.metastore.statement import DEPLOY, DROP, IDENTIFY, SQL, Statement, require_key
from pipelines.metastore.validate import DROPPED, Accepted, ExternalResources, check, find_body
from pipelines.sql.planner.inference import names_schema_format
from statestore.errors import InvalidInput, InvariantBroken, RollforwardError, Unavailable, fault_of
from statestore.failpoints import reach
from statestore.kafka.offsets import OffsetsGone
from statestore.kafka.producer import ProducerFatal, TransactionAborted, TransactionalProducer
from statestore.kafka.reader import Record
from statestore.runtime.clock import Deadline

log = structlog.get_logger()
ATTEMPTS = 12
_WAIT_MAX_S = 3.0
# How long to wait for a transaction marker, which can be written a few milliseconds after the commit returns.
_READERS_S = 10.0
_REPAIR = "rollforward drift --repair"


@dataclass(frozen=True)
class Outcome:
    """The result of a statement.

    `sequence` is its command's number in the log, or None if it changed nothing. `offset` is where this request wrote
    the command. `repeated` means that an earlier request with the same key wrote it, and `applied` that the local
    projection includes it.
    """

    key: str
    sequence: int | None
    changed: bool
    offset: int | None = None
    repeated: bool = False
    applied: bool = True
    names: tuple[str, ...] = ()

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


class _Written(NamedTuple):
    """Records committed to the command log, and the local database's position in that log when they were validated.

    `dropped` names the cleanup entries that they add. Each lists a dropped pipeline's topics and groups to delete.
    """

    records: list[Record]
    position: Position
    dropped: tuple[str, ...] = ()


_Done = tuple[Outcome, _Written | None]


class _OutcomeUnknown(Exception):
    """The commit was sent but not acknowledged. Its outcome is known only after the next `init`."""


class Metastore(MetastoreReader):
    """Reads and writes one service's definitions. Call `close` when done. Thread-safe: writes are serialized."""

    def __init__(
        self, settings: Settings, engine: Engine | None = None, *, resources: ExternalResources | None = None
    ) -> None:
        super().__init__(settings, engine)
        self._settings = settings
        self._resources = resources or KafkaResources(settings)
        self._writing = threading.Lock()
        self._timeout_s = settings.request_timeout_s

    @contextmanager
    def _write_lock(self) -> Iterator[None]:
        """Serialize this process's writers. Raises `Unavailable` after waiting for the Kafka request timeout."""
        if not self._writing.acquire(timeout=self._timeout_s):
            raise Unavailable("timed out waiting for earlier statements", waited_s=self._timeout_s)
        try:
            yield
        finally:
            self._writing.release()

    # Reading.

    def restore(self) -> Fault | None:
        """At startup: create the command topic if the service is new, and apply the whole log."""
        if not self._follower.knows and self.log.topic() is None:
            trust.accept(self._engine, self.log.create().topic_id, Grant.CREATED, ())
        return self.refresh()

    def _require_member_now(self) -> None:
        """Before fencing other writers: read the log unless this machine is known to be a member."""
        with self._engine.connect() as connection:
            is_known = is_member(connection)
        if not is_known:
            self.refresh()
            self.require_member()

    def outcome(self, key: str) -> Applied | None:
        """The command with this idempotency key, or None if no request sent so far has written it or still can.

        Fences any current writer, so that no request is in flight. Raises `MetastoreDegraded` or `Unavailable`.
        """
        return self._retried(lambda: self._lookup_outcome(require_key(key)))

    def _lookup_outcome(self, key: str) -> Applied | None:
        self._require_member_now()
        with self._write_lock():
            producer = self.log.producer()
            try:
                producer.init()
                self._require_current()
                return self.projection.command(key)
            finally:
                producer.close()

    def _require_current(self) -> Position:
        """Catch up with the log as its writer, and return the position. Raises `MetastoreDegraded` or `NotAMember`."""
        fault = self._follower.catch_up(writer=True)
        if fault is not None:
            raise fault.error(self.log.topic_name)
        self._authenticator.catch_up()
        self.require_member()
        return self.projection.position()

    # Writing.

    def execute(self, statement: Statement, key: str | None = None) -> Outcome:
        """Validate the statement, write it to the log and apply it.

        Resending it with the same idempotency `key` is safe. Raises `SqlError`, `InvalidInput` or `InvalidConfig` for
        an invalid statement, and `MetastoreDegraded` for a damaged log. Raises `Unavailable`, with the key, if the
        outcome is unknown or other writers fenced every attempt.
        """
        key = require_key(key or uuid.uuid4().hex)
        if statement.kind in (DEPLOY, SQL):
            text = completed(statement.text, self._settings, self._earlier(statement), replaces=statement.replaces)
            statement = replace(statement, text=text)
        check(statement, self._resources.default_tasks)
        done, written = self._retried(lambda: self._attempt(statement, key), key)
        outcome = self._apply_written(done, written)
        if outcome.applied:
            for dropped in self._pending_cleanup(statement, outcome) if written is None else written.dropped:
                self.clean(dropped)
        return outcome

    def identify(self) -> None:
        """Write the service's id, and sign what this database trusts with this machine's key, if the log lacks that.

        Servers and drivers call it when they start, so that an upgrade or a new key needs no further step. They do
        not depend on it, so a failure is only logged.
        """
        statement, key = Statement(IDENTIFY, "", "-- identify the service"), uuid.uuid4().hex
        try:
            with self.projection.snapshot() as snapshot:
                is_due = is_member(snapshot.connection) and self._decide(statement, snapshot).changes
            if is_due:
                self._apply_written(*self._retried(lambda: self._attempt(statement, key), key))
        except (RollforwardError, SQLAlchemyError) as error:
            log.warning("could not write the service's id and signatures", service=self.service, error=str(error))

    def _earlier(self, statement: Statement) -> PipelineBody | None:
        """The stored pipeline whose columns, inferred from the Schema Registry, a deploy statement keeps; or None.

        That is the pipeline of the same name, or else the one that is being cloned.
        """
        if statement.kind != DEPLOY or not names_schema_format(statement.text):
            return None
        self.refresh()
        with self.projection.snapshot() as snapshot:
            return find_body(snapshot, statement.pipeline) or find_body(snapshot, statement.origin)

    def _pending_cleanup(self, statement: Statement, outcome: Outcome) -> list[str]:
        """For a resent statement, the names of the entries that list dropped pipelines' topics and groups to delete.

        The first attempt may have crashed before deleting them, and it is no longer known which entries it added.
        Cleanup is idempotent, so all are returned.
        """
        if not outcome.repeated or statement.kind not in (DROP, SQL):
            return []
        try:
            with self.projection.snapshot() as snapshot:
                return snapshot.names(DROPPED)
        except SQLAlchemyError as error:
            log.warning(
                "could not look up the resources of the dropped pipeline",
                key=outcome.key,
                error=str(error),
                hint=_REPAIR,
            )
            return []

    def clean(self, dropped: str) -> list[str]:
        """Delete the topics and groups that a drop left, and return their names.

        If this fails, `drift` finds the rest.
        """
        try:
            with self.projection.snapshot() as snapshot:
                left = snapshot.get(DROPPED, dropped)
            return [] if left is None else self._resources.remove(left["topics"], left["groups"])
        except (Unavailable, SQLAlchemyError) as error:
            log.warning(
                "could not delete the resources of the dropped pipeline",
                dropped=dropped,
                error=str(error),
                hint=_REPAIR,
            )
            return []

    def _make_log(self) -> None:
        """Create the command topic if this is the service's first statement. Raises `NotAMember` for a stranger."""
        if not self._follower.knows:
            fault = self.restore()
            if fault is not None:
                raise fault.error(self.log.topic_name)
        self._require_member_now()

    def _apply_written(self, outcome: Outcome, written: _Written | None) -> Outcome:
        """Apply records just committed to the command log to the local database.

        A database error is not raised: it is logged, and the returned outcome has `applied` set to False.
        """
        fault = None
        try:
            if written is not None:
                fault = self._follower.applied(written.records, written.position)
        except SQLAlchemyError as error:
            log.warning(
                "statement was written to the log but not yet applied to the local database",
                key=outcome.key,
                error=str(error),
            )
            return replace(outcome, applied=False)
        if written is not None:
            self._await_readers(written.records[-1].offset)
        reach("statement.applied")
        return replace(outcome, applied=fault is None)

    def _await_readers(self, offset: int) -> None:
        """Wait, with a timeout, until `read_committed` readers can see the record. A commit can return before that."""
        try:
            Deadline(min(_READERS_S, self._timeout_s)).poll(lambda: self.log.stable_end() > offset, 0.01)
        except Unavailable as error:
            log.warning("could not confirm that the statement is visible to readers", offset=offset, error=str(error))

    def _retried[Answer](self, attempt: Callable[[], Answer], key: str = "") -> Answer:
        """Run `attempt`, and retry with randomized exponential backoff if it is fenced, aborted or not acknowledged."""
        unknown = False

        def run() -> Answer:
            nonlocal unknown
            try:
                return attempt()
            except _OutcomeUnknown:
                unknown = True
                raise

        again = Retrying(
            retry=retry_if_exception_type((ProducerFatal, TransactionAborted, _OutcomeUnknown)),
            stop=stop_after_attempt(ATTEMPTS),
            wait=wait_random_exponential(multiplier=0.05, max=_WAIT_MAX_S),
            retry_error_callback=lambda state: _raise_exhausted(state, key, unknown),
        )
        try:
            return again(run)
        except SQLAlchemyError as error:
            raise _with_outcome(unavailable(error), key, unknown) from error
        except Unavailable as error:
            if "key" in error.fields:
                raise
            raise _with_outcome(error, key, unknown) from error

    def _attempt(self, statement: Statement, key: str) -> _Done:
        """Try once to commit a statement: fence other writers, then validate it and write its command in a transaction.

        The module docstring lists the steps.
        """
        self._make_log()
        with self._write_lock():
            reach("statement.before-init")
            producer = self.log.producer()  # 1
            try:
                producer.init()  # 2
                reach("statement.initialised")
                producer.begin()  # 3
                reach("statement.begun")
                return self._in_transaction(producer, statement, key)
            finally:
                producer.close()

    def _in_transaction(self, producer: TransactionalProducer, statement: Statement, key: str) -> _Done:
        try:
            position = self._require_current()  # 4, 5
            reach("statement.caught-up")
            known = self.projection.command(key)
            if known is not None:
                producer.abort()
                return _repeated(known, statement), None
            with self.projection.snapshot() as snapshot:
                accepted = self._decide(statement, snapshot)  # 6
                restated = signing.silently_restated(statement, accepted, snapshot)
                service_id = identity_of(snapshot.connection).id
                value = _encoded(statement, accepted, position.head, key)
                _require_applicable(value, position.head, snapshot)
            reach("statement.validated")
            if accepted.changes:
                trust.expect(self._engine, service_id, accepted.changes, position.head.sequence)  # 7
                reach("statement.expected")
            for pipeline in restated:
                StandingWarnings(self._engine).add(pipeline, signing.DISCARDED)
        except ProducerFatal, TransactionAborted:
            raise
        except Exception:
            self._abort(producer)
            raise
        if not accepted.changes:
            producer.abort()
            return Outcome(key, None, changed=False, names=accepted.names), None
        records = self._commit(producer, [value], key)
        offset = records[-1].offset
        outcome = Outcome(key, position.head.sequence, changed=True, offset=offset, names=accepted.names)
        # A replaced driver still uses the topics that a fresh start discards. They are deleted when it has stopped.
        listed = () if statement.replaces else accepted.changes
        dropped = tuple(c.name for c in listed if c.op == "put" and c.kind == DROPPED)
        return outcome, _Written(records, position, dropped)

    def _decide(self, statement: Statement, snapshot: Snapshot) -> Accepted:
        signing.require_known(statement, snapshot)
        require_private_deploy(statement, snapshot, self._settings)
        accepted = Accepted(()) if statement.kind == IDENTIFY else decide(statement, snapshot, self._resources)
        return signing.signed(statement, accepted, snapshot, self._settings.variables_key)

    def _abort(self, producer: TransactionalProducer) -> None:
        """Abort the transaction to unblock readers. If that fails, the next writer's `init` aborts it."""
        try:
            producer.abort()
        except ProducerFatal, TransactionAborted, Unavailable:
            return

    def _commit(
        self, producer: TransactionalProducer, values: list[bytes], key: str, *, kind: str = "statement"
    ) -> list[Record]:
        """Produce serialized commands to the command topic and commit. Returns the records with their offsets."""
        offsets: list[int] = []
        for value in values:
            self.log.produce(producer, value, key, offsets.append)  # 7
            if kind == "checkpoint":
                reach("checkpoint.part-sent")
        producer.flush()
        reach("statement.produced" if kind == "statement" else f"{kind}.sent")
        try:
            producer.commit()  # 8
        except (Unavailable, ProducerFatal) as error:
            raise _OutcomeUnknown(str(error)) from error
        reach(f"{kind}.committed")
        return [Record(key.encode(), value, offset, 0) for value, offset in zip(values, offsets, strict=True)]

    # Compaction, backup.

    def backup(self, path: Path) -> Backup:
        """Save the log to a file, even if it is damaged. Raises `MetastoreDegraded` if the topic is missing."""
        return backup.save(self.log, self.service, path)

    def preview_restore(self, path: Path) -> RestoreEffect:
        """Show, without changing anything, which locally known pipelines a restore of the backup would stop and start.

        Like the restore itself, it raises if the backup file is unreadable or cannot be restored to this service.
        """
        found = backup.load(path)
        backup.require_restorable(self.log, found, self.service)
        self.refresh()
        with self.projection.snapshot() as snapshot:
            return backup.restore_effect(found, snapshot)

    def untrusted_in_restore(self, path: Path | None) -> list[Definition]:
        """What this machine begins to trust if it restores the backup in the file, or else from its own database.

        Raises `NotAMember` as the restore does.
        """
        self._require_may_restore()
        with self._engine.connect() as connection:
            if path is None:
                return trust.unauthenticated(connection) if is_stranger(connection) else []
            known = {(each.kind, each.name, each.body) for each in trust.copies(connection)}
        return [each for each in backup.load(path).definitions() if (each.kind, each.name, each.body) not in known]

    def _require_may_restore(self) -> None:
        """Raise `NotAMember` if the topic has an intact log with pipelines, and this machine is not its member.

        The log is read afresh, since the database may be that of another service with the same name.
        """
        if (topic := self.log.topic()) is None:
            return
        replay = backup.replayed(self.log.read(*self.log.settled()))
        bodies = {(row.kind, row.name): row.body for row in replay.definitions.values() if row is not None}
        if replay.fault is not None or not any(kind == PIPELINE for kind, _ in bodies):
            return
        identity = Identity.of(orjson.loads(bodies.get(IDENTITY, "null")), self.service, topic.topic_id)
        with self._engine.connect() as connection:
            applied = identity_of(connection)
            is_granted = grant_of(connection, (applied if applied.topic_id == topic.topic_id else identity).id)
        if not is_granted and not identity.has_key(self._settings.variables_key):
            raise not_a_member(self.service)

    def restore_backup(self, path: Path) -> None:
        """Replace the log with the backup in the file, rebuild the projection, and trust the backup's definitions."""
        found = backup.load(path)
        backup.require_restorable(self.log, found, self.service)
        self._require_may_restore()
        with self._write_lock():
            backup.restore_file(self.log, self._follower, found)
        self._accept_restored(found.definitions())

    def restore_from_here(self) -> None:
        """Replace the command log with a checkpoint of the definitions in this machine's database.

        A member's database goes on trusting only what it did.
        """
        self._require_may_restore()
        with self._engine.connect() as connection:
            accepted = trust.unauthenticated(connection) if is_stranger(connection) else trust.copies(connection)
        with self._write_lock():
            backup.restore_projection(self.log, self._follower, self.projection)
        self._accept_restored(accepted)

    def _accept_restored(self, definitions: Iterable[Definition]) -> None:
        with self._engine.connect() as connection:
            service_id = identity_of(connection).id
        trust.accept(self._engine, service_id, Grant.RESTORED, definitions)

    def rebuild(self, *, accept_loss: bool = False) -> Fault | None:
        """Rebuild the local database of definitions by replaying the command log.

        If the log lacks commands that the database has already applied, return a fault unless `accept_loss` is set.
        """
        topic = self.log.topic()
        if topic is None:
            return Fault(Reason.MISSING)
        return self._follower.rebuild(topic, *self.log.settled(), accept_loss=accept_loss)

    def checkpoint(self, key: str | None = None) -> Outcome:
        """Write a checkpoint of all definitions to the command log, and delete the commands before it."""
        key = require_key(key or uuid.uuid4().hex)
        outcome = self._apply_written(*self._retried(lambda: self._checkpoint(key), key))
        self.trim()
        return outcome

    def _checkpoint(self, key: str) -> _Done:
        self._make_log()
        with self._write_lock():
            producer = self.log.producer()
            try:
                producer.init()
                producer.begin()
                position = self._require_current()
                known = self.projection.command(key)
                if known is not None:
                    producer.abort()
                    return Outcome(key, known.sequence, changed=True, repeated=True), None
                values = checkpoint_values(self.projection.rows(), position.head, key)
                records = self._commit(producer, values, key, kind="checkpoint")
                offset, sequence = records[-1].offset, position.head.sequence + len(values) - 1
                return Outcome(key, sequence, changed=True, offset=offset), _Written(records, position)
            finally:
                producer.close()

    def trim(self) -> int:
        """Delete the records before the newest checkpoint, and return the log's start offset.

        Idempotent, and safe at any time.
        """
        start, end = self.log.settled()
        try:
            at = newest_checkpoint(self.log, start, end)
        except OffsetsGone:
            # Another process has trimmed the log meanwhile.
            return self.log.bounds()[0]
        if at is not None and at > start:
            self.log.trim(before=at)
            reach("checkpoint.trimmed")
            # Verify and record the log's new start offset.
            self._follower.catch_up()
        return start if at is None else at


def newest_checkpoint(log: CommandLog, start: int, end: int) -> int | None:
    """The offset of the first record of the command log's newest checkpoint (a copy of all definitions), or None."""
    found = None
    for record in log.read(start, end):
        # Parsing every command's JSON would dominate the run time.
        if record.value and b'"checkpoint"' in record.value:
            command = _checkpoint_part(record.value)
            if command is not None and command.other.get("part") == 0:
                found = record.offset
    return found


def _checkpoint_part(value: bytes) -> Command | None:
    try:
        command = decode(value)
    except Unreadable:
        return None
    return command if command.kind == CHECKPOINT else None


def _encoded(statement: Statement, accepted: Accepted, head: Head, key: str) -> bytes:
    command = Command(
        id=uuid.uuid4().hex,
        key=key,
        sequence=head.sequence,
        previous=head.hash,
        kind=statement.kind,
        pipeline=statement.pipeline,
        names=accepted.names or statement.names,
        statement=statement.logged,
        changes=accepted.changes,
        at_ms=int(time.time() * 1000),
        reads=1 if statement.job is None else 2,
    )
    value = encode(command)
    if len(value) > VALUE_BYTES_MAX:
        raise InvalidInput(
            "statement is too large",
            bytes=len(value),
            bytes_max=VALUE_BYTES_MAX,
            hint="split it into several pipelines",
        )
    return value


def _require_applicable(value: bytes, head: Head, snapshot: Snapshot) -> None:
    """Check that the encoded command can be decoded and applied.

    Otherwise every reader would skip it, so it is not written.
    """
    replay = Replay(head, snapshot.has)
    replay.feed([Record(None, value, 0, 0)])
    if replay.set_aside or replay.fault is not None:
        reasons = [row.error for row in replay.set_aside.values()]
        raise InvariantBroken("command could not be applied", reason=", ".join(reasons) or replay.fault)


class KeyReused(InvalidInput):
    """An idempotency key belongs to another statement or operation."""


def _repeated(known: Applied, statement: Statement) -> Outcome:
    if (known.kind, known.pipeline, known.statement) != (statement.kind, statement.pipeline, statement.logged):
        raise KeyReused(
            "idempotency key was used for another statement", key=known.key, hint="use a new key for each statement"
        )
    return Outcome(known.key, known.sequence, changed=True, repeated=True)


def _with_outcome(error: Unavailable, key: str, unknown: bool) -> Unavailable:
    """A copy of the error that says whether the statement may have reached the command log, and how to resend it.

    `unknown` means that a commit was not acknowledged.
    """
    if not key:
        return error
    fate = "the statement may or may not have been written" if unknown else "nothing was written"
    hint = "fix the cause, then resend it with the same idempotency key"
    fields = error.fields | {"key": key}
    return Unavailable(f"{fate}: {error.message}", **fields, hint="; ".join(filter(None, (error.hint, hint))))


def _raise_exhausted(state: RetryCallState, key: str, unknown: bool) -> None:
    error = state.outcome.exception() if state.outcome is not None else None
    if isinstance(error, RollforwardError) and fault_of(error) is not None and not unknown:
        raise Unavailable(error.message, **error.fields, hint=error.hint) from error
    raise Unavailable(
        "outcome of the statement is unknown"
        if unknown
        else "statement could not be written because of concurrent writers",
        key=key,
        attempts=state.attempt_number,
        error=str(error),
        hint="resend it with the same idempotency key",
    ) from error
