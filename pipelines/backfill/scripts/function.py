"""Calls a query's own `foreachBatch` function with recomputed rows, if its owner has declared it idempotent.

These calls bypass the ledgers of live writes, and get negative batch ids, which no live batch has.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from types import FunctionType

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession

from pipelines.backfill.scripts.appends import APPENDING, is_append
from pipelines.backfill.scripts.write_targets import Withheld, WriteTargets
from pipelines.delivery.base import error_text, secret_values, without_secrets
from pipelines.delivery.guarantees import AT_LEAST_ONCE, IDEMPOTENT
from pipelines.delivery.writes import capture, delta
from pipelines.delivery.writes.base import Write
from pipelines.delivery.writes.outcomes import WriteOutcomes, only_creates
from pipelines.host.activity import working_for
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.deployment.definition import HARMLESS_SINKS, QueryRecord
from pipelines.scripts.deployment.libraries import is_installed
from pipelines.spark.arrow_frames import frame_of
from pipelines.spark.frames import cloned
from statestore.errors import InvalidInput, Unavailable
from statestore.failpoints import reach

_OWN_VERSION = "sets Delta's txnVersion, with which Delta would skip either the backfill or the live batches"
_HALF_DONE = "what it did before that write is not undone, so check the sink if it deletes rows first"
# Batch ids count the seconds since 2020, so that they fit an INT column until 2088.
_FIRST_ID_S = 1_577_836_800
# Less than a restart takes, so that the next driver repeats no id.
_AHEAD_S = 3
# Between the ids of calls with the same rows. It is large and prime, so that their quotients and remainders differ too.
_ID_STEP = 1_000_000_007
_last_ids: dict[str, int] = {}


class NotIdempotent(InvalidInput):
    """The query's function cannot take the rows of a backfill."""

    @classmethod
    def of(cls, record: QueryRecord, reason: str) -> NotIdempotent:
        """The error that names the function. `reason` says what it does."""
        hint = "change the function, or name a destination with --backfill-into instead of --idempotent"
        return cls(f"the {record.sink.replace(' ', ' function ', 1)} {reason}", query=record.name, hint=hint)


class ChangingTarget(NotIdempotent):
    """The function has named two targets for the same rows. Neither write was made."""


def appended_target(record: QueryRecord) -> str:
    """A target to which the query's function was seen to append; empty if there is none."""
    for kind, target, guarantee, _ in record.writes:
        appends = target in record.plain_appends if guarantee == AT_LEAST_ONCE else guarantee != IDEMPOTENT
        if kind in APPENDING and appends:
            return target
    return ""


def require_idempotent(function: object, record: QueryRecord) -> None:
    """Raise `NotIdempotent` if the function's source, or a write of its live calls, rules out a backfill."""
    if target := appended_target(record):
        raise NotIdempotent.of(record, f"appends to {target}")
    for position, (each, tree) in enumerate(_definitions(function, set())):
        if "txnversion" in ast.unparse(tree).lower():
            raise NotIdempotent.of(record, _OWN_VERSION)
        if "run_once" in each.__code__.co_names:
            raise NotIdempotent.of(record, "calls run_once, which is for work that must not be repeated")
        if position == 0 and _orders_batch_ids(function, tree):
            raise NotIdempotent.of(record, "compares its batch id, and so would take a backfill for an old batch")


def _definitions(function: object, seen: set[object]) -> Iterator[tuple[FunctionType, ast.AST]]:
    """The syntax trees of a function, and of the script's functions and methods that it names."""
    function = function.func if isinstance(function, partial) else function
    owner = type(getattr(function, "__self__", None))
    function = getattr(function, "__func__", function)
    if not isinstance(function, FunctionType) or function in seen or is_installed(Path(function.__code__.co_filename)):
        return
    seen.add(function)
    # A lambda's lines need not be a statement.
    with suppress(OSError, SyntaxError):
        yield function, ast.parse(textwrap.dedent(inspect.getsource(function.__code__)))
    named = [function.__globals__.get(name, vars(owner).get(name)) for name in function.__code__.co_names]
    with suppress(ValueError):
        named += [cell.cell_contents for cell in function.__closure__ or ()]
    for each in filter(inspect.isfunction, named):
        yield from _definitions(each, seen)


def _orders_batch_ids(function: object, tree: ast.AST) -> bool:
    assert callable(function)
    batch_id = list(inspect.signature(function).parameters)[1:2]
    return any(
        isinstance(node, ast.Compare)
        and isinstance(node.ops[0], ast.Lt | ast.LtE | ast.Gt | ast.GtE)
        and any(ast.unparse(side) in batch_id for side in (node.left, *node.comparators))
        for node in ast.walk(tree)
    )


class BatchFunction:
    """The function of the query with this `frame`. `fence` raises `Fenced` if another driver has taken over."""

    def __init__(
        self, function: Callable[..., object], record: QueryRecord, frame: DataFrame, fence: Callable[[], None]
    ) -> None:
        self._function, self._record, self._fence = function, record, fence
        self._schema = frame.schema.toNullable()
        self._session = cloned(frame.sparkSession)
        self._secrets: set[str] = set()
        self._rejected: NotIdempotent | None = None
        self._targets = WriteTargets()

    def send(self, rows: pa.Table) -> None:
        """Deliver rows. The live query must stand still. Raises `NotIdempotent`, or `Unavailable` if the call fails."""
        # One partition keeps the order also for a function that writes partitions in parallel.
        frame = frame_of(self._session, rows, self._schema).coalesce(1)
        batch_id = self._next_id()
        self._targets.begin_call(has_same_rows=False)
        self._call(frame, batch_id)
        while withheld := self._targets.withheld:
            if self._targets.have_changed:
                reason = f"writes to a target that changes with the batch id or the call: {min(withheld.values())}"
                raise ChangingTarget.of(self._record, f"{reason}; {_HALF_DONE}")
            batch_id = (batch_id - _ID_STEP) % 2**31 - 2**31
            self._targets.begin_call(has_same_rows=True)
            self._call(frame, batch_id)
        reach("reload.sent")

    def _call(self, frame: DataFrame, batch_id: int) -> None:
        self._require_accepted()
        self._fence()
        outcomes = WriteOutcomes(self._secrets)
        try:
            # The batch that waits for this call is hung only if the call is.
            with (
                suppress(Withheld),
                working_for(self._record.name),
                jvm.active(self._session),
                capture.capturing(self._session, partial(self._write, outcomes)),
            ):
                self._function(frame, batch_id)
        except Exception as error:
            self._require_accepted()
            if not self._targets.withheld:
                raise Unavailable("the query's function failed", cause=error_text(error, self._secrets)) from None
        self._require_accepted()
        for target, cause in outcomes.by_target().items():
            if cause and not self._targets.withheld:
                shown = without_secrets(target, self._secrets)
                raise Unavailable("the query's function caught a failed write", target=shown, cause=cause)

    def _next_id(self) -> int:
        now_s = int(time.time()) - _FIRST_ID_S
        number = _last_ids[self._record.name] = max(now_s, _last_ids.get(self._record.name, 0) + 1)
        time.sleep(1 if number > now_s + _AHEAD_S else 0)
        return -number

    def _require_accepted(self) -> None:
        """The function may have caught the error. And a MERGE takes its version from the settings of a session."""
        if self._rejected is not None:
            raise self._rejected
        if any(map(delta.has_session_transaction, (self._session, SparkSession.active()))):
            raise NotIdempotent.of(self._record, _OWN_VERSION)

    def _write(self, outcomes: WriteOutcomes, write: Write) -> None:
        self._secrets.update(secret_values(write.options))
        with nullcontext() if only_creates(write) else outcomes.noting_write(write):
            self._write_if_accepted(write)

    def _write_if_accepted(self, write: Write) -> None:
        kind, _, target = write.destination({})
        if is_append(write):
            self._rejected = NotIdempotent.of(self._record, f"appends to {without_secrets(target)}; {_HALF_DONE}")
        elif kind == "delta" and delta.has_own_transaction(write):
            self._rejected = NotIdempotent.of(self._record, f"{_OWN_VERSION}; {_HALF_DONE}")
        self._require_accepted()
        if write.format not in HARMLESS_SINKS:
            self._targets.require_stable(write, without_secrets(target, self._secrets))
        write.plain()
