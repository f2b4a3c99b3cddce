"""Calls a query's own `foreachBatch` function with recomputed rows, if its owner has declared it idempotent.

These calls bypass the ledgers of live writes, and get negative batch ids, which no live batch has.
"""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession

from pipelines.backfill.scripts.judgement import OWN_VERSION, NotIdempotent, unsafe_write
from pipelines.backfill.scripts.write_targets import Withheld, WriteTargets
from pipelines.config.masking import error_text, secret_values, without_secrets
from pipelines.delivery.writes import capture
from pipelines.delivery.writes.outcomes import WriteOutcomes, only_creates
from pipelines.host.activity import working_for
from pipelines.metastore.function_calls import CHANGING_TARGET
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.deployment.definition import HARMLESS_SINKS, QueryRecord
from pipelines.spark.arrow_frames import frame_of
from pipelines.spark.frames import cloned
from pipelines.spark.root_cause import before_conversion
from pipelines.tables.open import has_session_transaction
from pipelines.tables.writes.base import Write
from statestore.errors import Unavailable
from statestore.failpoints import reach

_HALF_DONE = "what it did before that write is not undone, so check the sink if it deletes rows first"
# Batch ids count the seconds since 2020, so that they fit an INT column until 2088.
_FIRST_ID_S = 1_577_836_800
# Less than a restart takes, so that the next driver repeats no id.
_AHEAD_S = 3
# Between the ids of calls with the same rows. It is large and prime, so that their quotients and remainders differ too.
_ID_STEP = 1_000_000_007
_last_ids: dict[str, int] = {}


class ChangingTarget(NotIdempotent):
    """The function has named two targets for the same rows. Neither write was made."""


class BatchFunction:
    """The function of the query with this `frame`. `fence` raises `Fenced` if another driver has taken over."""

    def __init__(
        self,
        function: Callable[..., object],
        record: QueryRecord,
        frame: DataFrame,
        fence: Callable[[], None],
        stamping: Callable[[SparkSession], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        self._stamping = stamping
        self._function, self._record, self._fence = function, record, fence
        self._schema = frame.schema.toNullable()
        self._session = cloned(frame.sparkSession)
        self._secrets: set[str] = set()
        self._refused = self._changing = ""
        self._targets = WriteTargets()

    @property
    def unsafe(self) -> str:
        """For what a call was refused, which may have done part of its work; empty if none was."""
        return self._refused or self._changing

    def send(self, rows: pa.Table) -> None:
        """Deliver rows. The live query must stand still. Raises `NotIdempotent`, or `Unavailable` if the call fails."""
        # One partition keeps the order also for a function that writes partitions in parallel.
        frame = frame_of(self._session, rows, self._schema).coalesce(1)
        batch_id = self._next_id()
        self._targets.begin_call(has_same_rows=False)
        self._call(frame, batch_id)
        while withheld := self._targets.withheld:
            if self._targets.have_changed:
                self._changing = f"{CHANGING_TARGET}: {min(withheld.values())}"
                raise ChangingTarget.of(self._record, f"{self._changing}; {_HALF_DONE}")
            batch_id = (batch_id - _ID_STEP) % 2**31 - 2**31
            self._targets.begin_call(has_same_rows=True)
            self._call(frame, batch_id)
        reach("sink-backfill.sent")

    def _call(self, frame: DataFrame, batch_id: int) -> None:
        if self._has_session_transaction():
            raise NotIdempotent.of(self._record, OWN_VERSION)
        self._fence()
        outcomes = WriteOutcomes(self._secrets)
        try:
            # The batch that waits for this call is hung only if the call is.
            with (
                suppress(Withheld),
                working_for(self._record.name),
                jvm.active(self._session),
                self._stamping(self._session),
                capture.capturing(self._session, partial(self._write, outcomes)),
            ):
                self._function(frame, batch_id)
        except Exception as error:
            self._require_accepted()
            if not self._targets.withheld:
                raise Unavailable(
                    "the query's foreachBatch function failed",
                    cause=error_text(before_conversion(error), self._secrets),
                ) from None
        self._require_accepted()
        for target, cause in outcomes.by_target().items():
            if cause and not self._targets.withheld:
                shown = without_secrets(target, self._secrets)
                raise Unavailable("the query's foreachBatch function caught a failed write", target=shown, cause=cause)

    def _next_id(self) -> int:
        now_s = int(time.time()) - _FIRST_ID_S
        number = _last_ids[self._record.name] = max(now_s, _last_ids.get(self._record.name, 0) + 1)
        time.sleep(1 if number > now_s + _AHEAD_S else 0)
        return -number

    def _require_accepted(self) -> None:
        """The function may have caught the error. And a MERGE takes its version from the settings of a session."""
        if not self._refused and self._has_session_transaction():
            self._refused = OWN_VERSION
        if self._refused:
            raise NotIdempotent.of(self._record, f"{self._refused}; {_HALF_DONE}")

    def _has_session_transaction(self) -> bool:
        return any(map(has_session_transaction, (self._session, SparkSession.active())))

    def _write(self, outcomes: WriteOutcomes, write: Write) -> None:
        self._secrets.update(secret_values(write.options))
        with nullcontext() if only_creates(write) else outcomes.noting_write(write):
            self._write_if_accepted(write)

    def _write_if_accepted(self, write: Write) -> None:
        if reason := unsafe_write(write):
            self._refused = without_secrets(reason, self._secrets)
        self._require_accepted()
        if write.format not in HARMLESS_SINKS:
            self._targets.require_stable(write, without_secrets(write.destination({})[2], self._secrets))
        write.plain()
