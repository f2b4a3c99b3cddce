"""Finds the records that an aggregation fails on, inside the worker.

Keys are independent, so only the rows of failing keys are searched. A record is rejected only if it fails when it alone
is added to the state that its key's earlier records have left.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from pipelines.operators.aggregate.base import RECORD_ERRORS
from pipelines.operators.aggregate.groups import Groups
from pipelines.operators.columns import KEY
from pipelines.operators.overlay import Overlay
from pipelines.operators.stores import RawState

# Aggregates rows into an overlay. Raises `KeysFailed` or one of `RECORD_ERRORS`.
Attempt = Callable[[pa.RecordBatch, Overlay], object]


class KeysFailed(ValueError):
    """The results or states of these keys cannot be written. `reasons` are by key, without a window."""

    def __init__(self, reasons: dict[bytes, str]) -> None:
        super().__init__(next(iter(reasons.values())))
        self.reasons = reasons


def failing_records(rows: pa.RecordBatch, committed: RawState, attempt: Attempt) -> dict[int, str]:
    """The rows without which the attempt succeeds, each with its reason."""
    keys = _failing_keys(rows, Overlay(committed), attempt)
    suspects = np.flatnonzero(_among(rows, keys).to_numpy(zero_copy_only=False))
    if not len(suspects):
        return {}
    rows = rows.take(suspects)
    groups, state, found = Groups.of(rows[KEY]), Overlay(committed), {}
    ids, names = groups.ids, rows[KEY].take(groups.lasts).to_pylist()
    ranks = groups.runs.slots - groups.runs.heads[ids] - 1
    # All keys advance together. A key's step doubles after a success and halves after a failure.
    done, steps = np.zeros(groups.count, np.int64), np.ones(groups.count, np.int64)
    while (steps := np.minimum(steps, groups.sizes - done)).any():
        chosen = np.flatnonzero((ranks >= done[ids]) & (ranks < (done + steps)[ids]))
        reasons = _failing_keys(rows.take(chosen), state, attempt)
        failed = np.array([name in reasons for name in names])
        rejected = failed & (steps == 1)
        found |= {int(suspects[row]): reasons[names[ids[row]]] for row in chosen[rejected[ids[chosen]]]}
        done += np.where(failed, rejected, steps)
        steps = np.where(failed, np.maximum(1, steps // 2), steps * 2)
    return dict(sorted(found.items()))


def _failing_keys(rows: pa.RecordBatch, state: Overlay, attempt: Attempt) -> dict[bytes, str]:
    """The keys whose rows fail. The rows of all other keys are aggregated into `state`."""
    if not len(rows):
        return {}
    layer = Overlay(state)
    try:
        attempt(rows, layer)
    except KeysFailed as error:
        return error.reasons | _failing_keys(rows.filter(pc.invert(_among(rows, error.reasons))), state, attempt)
    except RECORD_ERRORS as error:
        groups = Groups.of(rows[KEY])
        if groups.count == 1:
            return {rows[KEY][0].as_py(): f"aggregation failed: {error}"}
        first = groups.ids < groups.count // 2
        return _failing_keys(rows.filter(first), state, attempt) | _failing_keys(rows.filter(~first), state, attempt)
    layer.flush()
    state.seal()
    return {}


def _among(rows: pa.RecordBatch, keys: dict[bytes, str]) -> pa.BooleanArray:
    return pc.is_in(rows[KEY], value_set=pa.array(list(keys), pa.binary()))
