"""A filtered table has a tombstone only for a row that it has shown."""

import pytest

from tests.support.flow_world import World
from tests.support.flows import SOURCES, FlowRun, message
from tests.support.replacing import replace_sql

JOINED = "CREATE TABLE r AS SELECT a.id, x FROM a JOIN b ON a.id = b.id {};"


def values(run, *batches):
    return [value and value[0] for _, value in run.run(*batches)]


def changes(*numbers):
    return [message("a", "p", 2, **({} if x is None else {"x": x})) for x in numbers]


def test_a_join_with_where_deletes_only_what_it_has_shown():
    run = FlowRun(JOINED.format("WHERE x > 5"))
    given = [message("b", "p", 1, name="n"), *changes(1, 2, 6, 3, 4, None, 7, None)]
    assert [6, None, 7, None] == values(run, *([each] for each in given))
    assert 1 == run.entries


@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.parametrize("kind", ["INNER", "LEFT", "FULL"])
def test_every_tombstone_of_a_join_deletes_a_row(seed, kind):
    world = World(seed)
    expected = {key: (x,) for key, (_, x) in world.a.items() if x > 8 and (kind != "INNER" or key in world.b)}
    for run in world.runs(f"CREATE TABLE r AS SELECT ROWKEY, x FROM a {kind} JOIN b ON a.id = b.id WHERE x > 8;"):
        table = {}
        for key, value in run.results:
            assert value or table.get(key)
            table[key] = value
        assert expected == run.table


def test_having_after_a_join_deletes_only_what_it_has_shown():
    run = FlowRun("CREATE TABLE r AS SELECT c, COUNT(*) n FROM s JOIN b ON c = id GROUP BY c HAVING COUNT(*) = 3;")
    assert [3, None] == values(run, [message("b", "p", 1, name="n")], *[[message("s", "k", 2, c="p")]] * 5)


@pytest.mark.parametrize("before", ["", "WHERE x > 0"])
def test_a_row_that_was_shown_before_a_replacement_gets_its_tombstone(before):
    run = FlowRun(JOINED.format(before))
    assert [1] == values(run, [message("b", "p", 1, name="n"), *changes(1)])
    replace_sql(run, SOURCES + JOINED.format("WHERE x > 5"))
    assert [None] == values(run, changes(2))
