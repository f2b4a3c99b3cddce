"""A table's changes as steps of an aggregation: retract what a row counted for, then add what it counts for now.

What a row counts for (its group's key, the key columns and the aggregates' values) is stored in the group's task, under
the row's own key as a local key. As in Kafka Streams (KIP-904), a row that stays in its group has one result:

    row k: a=1 → a=2 in group g     g: -1, then +2, one result
    row k: group g → group h        g: -1, a result      h: +2, a result
    row k: deleted                  g: -1, a result
"""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from pipelines.operators.aggregate.groups import Groups, flags, valid
from pipelines.operators.aggregate.state_codec import StateCodec, record_times
from pipelines.operators.columns import KEY, ROW, TIME
from pipelines.operators.stores import RawState
from statestore.layouts.local import local_keys

# Whether a step retracts, and whether it is the first half of a change within one group.
UNDONE, HALF = "__undone", "__half"


class RowChanges:
    """`schema` is what a row counts for: `KEY`, and then the other stored columns."""

    def __init__(self, schema: pa.Schema) -> None:
        self._schema = schema
        self._codec = StateCodec(schema.types)

    def steps(self, rows: pa.RecordBatch, state: RawState) -> pa.RecordBatch:
        """The steps for a task's rows in record order, whose `KEY` is null where they count for nothing here.

        They have the columns of `schema`, `TIME`, `UNDONE` and `HALF`. The rows' new entries go to `state`.
        """
        groups = Groups.of(rows[ROW])
        names = local_keys(rows[ROW].take(groups.lasts))
        stored = state.get(names)
        old = pa.record_batch(self._codec.decode(stored)[1], schema=self._schema)
        new = rows.select(self._schema.names).cast(self._schema)
        self._store(new, rows[TIME], groups, names, stored, state)
        both = pa.concat_batches([old, new])
        before = groups.runs.sources[groups.runs.slots - 1]
        taken = np.flatnonzero(np.stack([valid(both[KEY])[before], valid(new[KEY])], axis=1))
        at, undone = taken >> 1, taken & 1 == 0
        steps = both.take(np.where(undone, before[at], groups.count + at))
        half = np.zeros(len(steps), np.bool_)
        half[:-1] = (at[1:] == at[:-1]) & flags(pc.equal(steps[KEY][1:], steps[KEY][:-1]))
        for name, column in ((TIME, rows[TIME].take(at)), (UNDONE, pa.array(undone)), (HALF, pa.array(half))):
            steps = steps.append_column(name, column)
        return steps

    def _store(
        self, new: pa.RecordBatch, times: pa.Array, groups: Groups, names: pa.Array, stored: pa.Array, state: RawState
    ) -> None:
        changed = np.flatnonzero(valid(new[KEY])[groups.lasts] | valid(stored))
        lasts = groups.lasts[changed]
        entries, at = new.take(lasts), record_times(times.take(lasts))
        values = pc.if_else(entries[KEY].is_valid(), self._codec.encode(at, entries.columns), None)
        state.put(names.take(changed), values, at)
