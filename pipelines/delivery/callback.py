"""Runs a `foreachBatch` function so that each of its appends takes effect once per query, batch and write.

An append is identified by its destination and its rows. `writes.replay` decides whether a replay may skip it. In any
doubt it is written again, as on Spark.
"""

import threading
import uuid
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

import structlog
from pyspark.sql import DataFrame

from pipelines.config.masking import secret_values, without_secrets
from pipelines.delivery.guarantees import SeenWrite
from pipelines.delivery.writes import capture, kafka
from pipelines.delivery.writes.failed import FailedWrites
from pipelines.delivery.writes.outcomes import WriteOutcomes
from pipelines.delivery.writes.replay import Appends
from pipelines.operators.declared_errors import BAD_RECORD, NO_DEAD_LETTER_HINT, declaration_of
from pipelines.plan.refs import SinkKind, SinkRef
from pipelines.spark.frames import plain_writer
from pipelines.tables.formats import APPENDING
from pipelines.tables.open import open_written
from pipelines.tables.owner import identity_of
from pipelines.tables.write_terms import AT_LEAST_ONCE, IDEMPOTENT, OWN_TRANSACTION, Guarantee
from pipelines.tables.writes.base import Call, InDoubt, Refused, Target, Write
from pipelines.tables.writes.stamps import Stamps, random_generators, stamps_of_batch
from statestore.config import KafkaConfig
from statestore.errors import InvariantBroken
from statestore.failpoints import reach

log = structlog.get_logger()
OnWrite = Callable[[SeenWrite], None]
# A writer option. "false" leaves that write to Spark.
OPT_OUT = "rollforward.exactlyonce"
# A function may write to a new path in every batch.
_SEEN_MAX = 50
# The kinds of targets to which an append can be made exactly once.
_GUARDED = frozenset(APPENDING) - {"table", "sqlalchemy"}
_this_thread = threading.local()


class CallObserver(Protocol):
    """Learns what a function does in its calls."""

    def before_call(self) -> None: ...

    def before_write(self, write: Write) -> None: ...

    def before_run_once(self) -> None: ...

    def after_call(self, frame: DataFrame, batch_id: int) -> None:
        """The function has returned, and has not caught the error of a write."""
        ...


class CallScope(Protocol):
    """Encloses the calls of a function, to learn which tables they change."""

    def call(self, frame: DataFrame, batch_id: int, identity: str) -> AbstractContextManager[None]: ...

    def reported_write(self) -> AbstractContextManager[None]:
        """Encloses all that is done for a `DataFrame.write`."""
        ...

    def writing(self, write: Write, ref: SinkRef, *, is_once: bool) -> AbstractContextManager[None]:
        """Encloses the write itself. `is_once` says that it is an exactly-once append, which names its query."""
        ...


class GuardedCallback:
    """Wraps a query's `foreachBatch` function, so that its appends are not repeated when a batch is replayed.

    owner: "pipeline/query".
    exactly_once: False leaves all writes to Spark. They are still reported.
    kafka: the service's cluster, whose settings are used for writes to it. `kafka_aliases`: its other addresses.
    on_write: called when a write is first seen, when its guarantee changes, and when a replay makes it again
        because an earlier attempt's outcome is uncertain.
    failed_writes: gets the outcomes of each batch's writes.
    """

    def __init__(
        self,
        function: Callable[[DataFrame, int], object],
        *,
        owner: str,
        exactly_once: bool = True,
        kafka: KafkaConfig | None = None,
        kafka_aliases: Sequence[str] = (),
        on_write: OnWrite | None = None,
        failed_writes: FailedWrites | None = None,
        observer: CallObserver | None = None,
        scope: CallScope | None = None,
    ) -> None:
        self.owner, self.exactly_once, self.kafka = owner, exactly_once, kafka
        self.kafka_aliases = tuple(kafka_aliases)
        self.observer, self.scope = observer, scope
        self.secrets: set[str] = set()
        # State that the write targets keep between batches, such as producers.
        self.kept: dict[object, Any] = {}
        # By kind and target: how many writes were repeated in doubt.
        self.repeats: Counter[tuple[str, str]] = Counter()
        self._function, self._on_write = function, on_write
        self._failed_writes = failed_writes or FailedWrites(owner)
        self._seen: dict[tuple[str, str], SeenWrite] = {}
        self._finished: tuple[str, int] | None = None

    @property
    def seen(self) -> list[SeenWrite]:
        """The writes that the `foreachBatch` function has made so far, one for each kind and target."""
        return list(self._seen.values())

    def __call__(self, frame: DataFrame, batch_id: int) -> None:
        """Run the `foreachBatch` function when Spark's own streaming engine calls it.

        The writer identity comes from Spark's query id, which is in the checkpoint and so changes whenever batch ids
        restart.
        """
        query_id = frame.sparkSession.sparkContext.getLocalProperty("sql.streaming.queryId")
        if not query_id:
            raise InvariantBroken("a foreachBatch function was called outside a streaming query")
        if self.run(frame, batch_id, identity_of(self.owner, query_id), stamps_of_batch(frame, query_id)).skipped:
            # Spark's stateful operators commit their state only if the batch is evaluated.
            plain_writer(frame).format("noop").mode("append").save()

    def run(
        self,
        frame: DataFrame,
        batch_id: int,
        identity: str,
        stamps: Stamps | None = None,
        planned_ms: int | None = None,
    ) -> RunningBatch:
        """Call the user's `foreachBatch` function with one batch."""
        may_be_replay, self._finished = self._finished != (identity, batch_id - 1), None
        kafka.close_idle_producers(self.kept)
        cluster = (self.kafka, self.kafka_aliases)
        call = Call(
            identity, self.owner, batch_id, _token(), may_be_replay, stamps or {}, *cluster, self.kept, planned_ms
        )
        with nullcontext() if self.scope is None else self.scope.call(frame, batch_id, identity):
            batch, undone = self._call(frame, call)
            if undone:
                log.warning(
                    "the rows of a skipped append changed before the foreachBatch function returned; calling it again",
                    query=self.owner,
                    batch=batch_id,
                    targets=without_secrets(", ".join(undone)),
                )
                batch, _ = self._call(frame, replace(call, token=_token(), may_be_replay=True))
        self._finished = (identity, batch_id)
        errors = batch.outcomes.by_target()
        self._failed_writes.add_batch(batch_id, errors)
        if self.observer is not None and not any(errors.values()):
            self.observer.after_call(frame, batch_id)
        return batch

    def _call(self, frame: DataFrame, call: Call) -> tuple[RunningBatch, list[str]]:
        if self.observer is not None:
            self.observer.before_call()
        with closing(RunningBatch(self, call)) as batch:
            _this_thread.batch = batch
            try:
                with capture.capturing(frame.sparkSession, batch.write):
                    self._function(frame, call.batch_id)
            except Exception as error:
                if declaration_of(error) == BAD_RECORD:
                    # Spark passes on only the traceback's text, which does not show a base class.
                    error.add_note(NO_DEAD_LETTER_HINT)
                raise
            finally:
                _this_thread.batch = None
            return batch, batch.appends.undone()

    def report(self, ref: SinkRef, target: str, guarantee: Guarantee) -> None:
        """Record and log a write with its guarantee, if either is new. `target` is `ref` in words."""
        kind = ref.format
        seen = self._as_seen(kind, target, guarantee)
        is_listed = seen.target == without_secrets(target)
        seen = replace(seen, ref=ref.masked(without_secrets) if is_listed else SinkRef(SinkKind.OTHER, kind))
        if self._seen.get((kind, seen.target)) != seen:
            self._seen[kind, seen.target] = seen
            say = log.warning if guarantee.level == AT_LEAST_ONCE else log.info
            about = {"kind": kind, "target": seen.target, "guarantee": seen.guarantee, "reason": seen.reason}
            say("write in foreachBatch", query=self.owner, **about)
            if self._on_write is not None:
                self._on_write(seen)

    def report_repeat(self, batch_id: int, kind: str, target: str, reason: str) -> None:
        """Record a write that a replay has made although an earlier attempt may have made it too."""
        seen = self._as_seen(kind, target, Guarantee(AT_LEAST_ONCE, reason))
        self.repeats[kind, seen.target] += 1
        about = {"query": self.owner, "batch": batch_id, "kind": kind, "target": without_secrets(target)}
        log.warning("repeated a write, so the target may have duplicates", **about, reason=reason)
        if self._on_write is not None:
            self._on_write(replace(seen, is_repeat=True))

    def _as_seen(self, kind: str, target: str, guarantee: Guarantee) -> SeenWrite:
        target = without_secrets(target)
        if (kind, target) not in self._seen and len(self._seen) >= _SEEN_MAX:
            target = f"other {guarantee.level} targets"
        return SeenWrite(kind, target, guarantee.level, guarantee.reason, only_creates=guarantee.only_creates)

    def close(self) -> None:
        """Close the Kafka producers."""
        kafka.close_producers(self.kept)


class RunningBatch:
    """One call of a user's `foreachBatch` function, whose writes are intercepted so that a replay can skip them.

    `skipped` is true if it skipped a write that an earlier attempt at the same batch had made.
    """

    def __init__(self, callback: GuardedCallback, call: Call) -> None:
        self.callback, self.call, self.skipped = callback, call, False
        self.appends = Appends(call, partial(callback.report_repeat, call.batch_id))
        self.outcomes = WriteOutcomes(callback.secrets)
        self._thread = threading.get_ident()
        self._overwritten: set[str] = set()
        self._weaker: set[str] = set()
        self._open = ExitStack()

    def once(self, ref: SinkRef, shown: str, target: Target) -> bool:
        """Append to the destination `ref`, unless an earlier attempt at this batch already did.

        Returns whether it was skipped. Closes `target`.
        """
        with ExitStack() as stack:
            stack.callback(target.close)
            try:
                skipped, guarantee = self.appends.make(ref.format, ref.target, shown, target), target.guarantee
            except Refused as refusal:
                self.appends.before_write(target.random_generators)
                target.write_plainly()
                if isinstance(refusal, InDoubt):
                    self.callback.report_repeat(self.call.batch_id, ref.format, shown, str(refusal))
                skipped, guarantee = False, Guarantee(AT_LEAST_ONCE, str(refusal))
            if skipped:
                self._open.push(stack.pop_all())
        self.skipped |= skipped
        self.report(ref, shown, guarantee)
        reach("write.done")
        return skipped

    def close(self) -> None:
        """Clean up after the `foreachBatch` function has returned."""
        with self._open:
            self.appends.close()

    def report(self, ref: SinkRef, target: str, guarantee: Guarantee) -> None:
        """Report a write. If one target gets several writes, an at-least-once write takes precedence."""
        if target not in self._weaker:
            self.callback.report(ref, target, guarantee)
        if guarantee.level == AT_LEAST_ONCE:
            self._weaker.add(target)

    def write(self, write: Write) -> None:
        """Carry out a `DataFrame.write` that the `foreachBatch` function has called."""
        self.callback.secrets.update(secret_values(write.options))
        if write.format in ("console", "noop"):
            write.plain()
            return
        scope = self.callback.scope
        with nullcontext() if scope is None else scope.reported_write(), self.outcomes.noting_write(write):
            if self.callback.observer is not None:
                self.callback.observer.before_write(write)
            self._write_to(write, *write.destination(self.callback.kept))

    def _write_to(self, write: Write, kind: str, name: str, target: str) -> None:
        ref, table = write.ref(kind, name), open_written(write, kind)
        guarantee, scope = self._left_to_spark(write, kind, target), self.callback.scope
        has_transaction = guarantee is None and table.has_own_transaction(write)
        is_once = guarantee is None and not has_transaction
        with nullcontext() if scope is None else scope.writing(write, ref, is_once=is_once):
            if has_transaction:
                self.skipped |= table.append_with_own_transaction(write, self.call)
                self.report(ref, target, OWN_TRANSACTION)
                reach("write.done")
            elif guarantee is None:
                once = kafka.KafkaTarget(write, self.call) if kind == "kafka" else table.append_target(write, self.call)
                assert once is not None
                self.once(ref, target, once)
            else:
                self._write_plainly(write, ref, target, guarantee)

    def _write_plainly(self, write: Write, ref: SinkRef, target: str, guarantee: Guarantee) -> None:
        if threading.get_ident() == self._thread:
            self.appends.before_write(partial(random_generators, write.frame, self.call.stamps))
        write.plain()
        if write.mode == "overwrite":
            self._overwritten.add(target)
        self.report(ref, target, guarantee)

    def _left_to_spark(self, write: Write, kind: str, target: str) -> Guarantee | None:
        if write.mode in ("overwrite", "ignore") and kind in _GUARDED:
            return Guarantee(IDEMPOTENT, f"a replay repeats the write in mode {write.mode}, with the same rows")
        if kind not in _GUARDED:
            reason = "only JDBC, Delta, Iceberg, Kafka and files by path are written once"
        elif write.mode != "append" and kind != "kafka":
            reason = "the write does not append, so a replay fails if the target exists"
            return Guarantee(AT_LEAST_ONCE, reason, only_creates=True)
        elif not self.callback.exactly_once:
            reason = "exactly_once_writes is off"
        elif write.option(OPT_OUT).lower() == "false":
            reason = "the write sets rollforward.exactlyOnce to false"
        elif threading.get_ident() != self._thread:
            reason = "the write is made in another thread than the function's"
        elif target in self._overwritten:
            reason = "the function overwrites the target first, so a replay must append again"
        else:
            return None
        return Guarantee(AT_LEAST_ONCE, reason)


def running_batch() -> RunningBatch | None:
    """The batch whose `foreachBatch` function runs in this thread."""
    return getattr(_this_thread, "batch", None)


def _token() -> str:
    return uuid.uuid4().hex[:8]
