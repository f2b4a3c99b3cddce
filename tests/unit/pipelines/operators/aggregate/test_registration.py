"""A new aggregate is one class and one line in the registry. This module is that class."""

import numpy as np
import pyarrow as pa
import pytest

from pipelines.operators.aggregate.base import Aggregator
from pipelines.operators.aggregate.groups import filled
from pipelines.operators.aggregate.registry import AGGREGATES
from pipelines.plan import EVERY_RECORD
from pipelines.plan.types import BIGINT
from pipelines.sql import SqlError
from tests.support.sql_run import SqlRun, record


class Xor(Aggregator):
    commutative = retracts = True

    @classmethod
    def plan(cls, call):
        return call.state(call.only().text, BIGINT, BIGINT)

    def add(self, state, rows):
        return [pa.array(rows.groups.reduce(np.bitwise_xor, filled(rows.values, 0), filled(state[0], 0)))]

    retract = add

    def merge(self, states, groups):
        return [pa.array(groups.reduce(np.bitwise_xor, filled(states[0], 0), 0))]

    def result(self, state):
        return state[0]


STREAM = "CREATE STREAM s (id STRING KEY, g STRING, x INT) WITH (kafka_topic='s', value_format='json');"
TABLE = STREAM.replace("STREAM", "TABLE").replace("KEY", "PRIMARY KEY")
QUERY = "CREATE TABLE q AS SELECT g, BIT_XOR(x) AS bits FROM s GROUP BY g;"
RECORDS = [record(id_, g="g", x=x) for id_, x in (("a", 1), ("b", 2), ("a", 4))]


def test_an_unregistered_aggregate_is_unknown():
    with pytest.raises(SqlError):
        SqlRun(STREAM + QUERY)


@pytest.mark.parametrize(("source", "expected"), [(STREAM, [1, 3, 7]), (TABLE, [1, 3, 6])])
def test_a_registered_aggregate_is_planned_computed_and_pulled(source, expected, monkeypatch):
    monkeypatch.setitem(AGGREGATES, "BIT_XOR", f"{__name__}:Xor")
    assert expected == [value["BITS"] for _, value in SqlRun(source + QUERY, emission=EVERY_RECORD).batch(RECORDS)]
    run = SqlRun(source + QUERY)
    assert (source == STREAM) == (run.program.fallback is not None)
    run.batch(RECORDS[:1])
    assert [(b"g", {"BITS": expected[-1]})] == run.batch(RECORDS[1:])
    assert [{"BITS": expected[-1]}] == [row.value for row in run.pulled()]
