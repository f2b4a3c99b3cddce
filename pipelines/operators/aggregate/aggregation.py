"""All aggregates of one query, and the stored state that they share."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any

import pyarrow as pa

from pipelines.operators.aggregate.base import Aggregator, State
from pipelines.operators.aggregate.registry import aggregator_of
from pipelines.operators.aggregate.state_codec import StateCodec, is_fixed
from pipelines.plan import Aggregate


class Aggregation:
    """A list of states has one `State` for each of `aggregators`."""

    def __init__(self, aggregators: Iterable[Aggregator]) -> None:
        self.aggregators = list(aggregators)
        self.types = [kind for each in self.aggregators for kind in each.state_types]
        self._codec = StateCodec(self.types)

    @classmethod
    def of(cls, calls: Sequence[Aggregate]) -> Aggregation:
        """The aggregation of a plan. Raises `InvalidConfig` for an unknown function."""
        return cls(map(aggregator_of, calls))

    def for_stream(self) -> Aggregation:
        """The same aggregates in the form that never retracts."""
        return Aggregation(each.for_stream() for each in self.aggregators)

    def for_merging(self) -> Aggregation:
        """The same aggregates in the form whose states can be merged."""
        return Aggregation(each.for_merging() for each in self.aggregators)

    @property
    def has_fixed_states(self) -> bool:
        """Whether the stored states of all groups have the same size."""
        return all(map(is_fixed, self.types))

    def split(self, columns: Iterable[pa.Array]) -> list[State]:
        """The states that columns of `types` make up."""
        rest = iter(columns)
        return [list(islice(rest, len(each.state_types))) for each in self.aggregators]

    def decode(self, stored: pa.BinaryArray) -> tuple[pa.Int64Array, list[State]]:
        """The times and states of stored values; all null where there is no value."""
        if stored.null_count == len(stored):
            return pa.nulls(len(stored), pa.int64()), [each.empty(len(stored)) for each in self.aggregators]
        times, columns = self._codec.decode(stored)
        return times, self.split(columns)

    def encode(self, times: pa.Int64Array, states: Sequence[State]) -> pa.BinaryArray:
        """Inverse of `decode`."""
        return self._codec.encode(times, [column for state in states for column in state])

    def results(self, states: Sequence[State]) -> dict[str, pa.Array]:
        """The result of each aggregate, by its name in the plan."""
        return {each.call.name: each.result(state) for each, state in zip(self.aggregators, states, strict=True)}


def python_values(results: pa.Array) -> list[Any]:
    """Results as pull queries show them: maps and structs are dictionaries, and times are numbers."""
    return list(results.to_pylist(maps_as_pydicts="lossy"))
