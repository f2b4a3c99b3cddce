"""Finds the tasks that a table's changes concern, when its rows are grouped or ranked by a key that may change.

It runs in a stage that is keyed by the row's identity. The store has the next stage's task that holds each row.
"""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from pipelines.operators.aggregate.groups import Groups, valid
from pipelines.operators.base import TaskContext
from pipelines.operators.columns import KEY, ROW, TASK
from pipelines.operators.keys import number_at, sortable
from statestore.columnar.murmur3 import tasks_of

_NONE = -1


def to_their_tasks(rows: pa.RecordBatch, store_name: str, context: TaskContext) -> pa.RecordBatch:
    """Address each change to the task of its new `KEY`, after a keyless copy for the row's old task if that differs.

    `rows` are in order. Their `KEY` is null where the row is deleted or belongs to no group. The result has `TASK`.
    """
    groups, store = Groups.of(rows[ROW]), context.store(store_name)
    identities = rows[ROW].take(groups.lasts)
    values, stored = store.get(identities), np.full(groups.count, _NONE)
    stored[valid(values)] = number_at(values.drop_null(), 8)
    new = np.where(valid(rows[KEY]), tasks_of(rows[KEY].fill_null(b""), context.tasks).astype(np.int64), _NONE)
    old = np.concatenate([stored, new])[groups.runs.sources[groups.runs.slots - 1]]

    final = new[groups.lasts]
    moved = final != stored
    store.put(identities.filter(moved), pc.if_else(pa.array(final[moved] == _NONE), None, sortable(final[moved])))

    tasks = np.stack([np.where(old == new, _NONE, old), new], axis=1).ravel()
    sent = np.flatnonzero(tasks != _NONE)
    found = rows.take(sent >> 1)
    columns = dict(zip(found.schema.names, found.columns, strict=True))
    columns[KEY] = pc.if_else(pa.array(sent & 1 == 1), found[KEY], None)
    return pa.record_batch(columns | {TASK: tasks[sent].astype(np.int32)})
