"""A row with a NULL key is a result, matches nothing, or is a dead letter. A ranking never drops it silently."""

import pytest

from pipelines.operators.projection import NULL_KEY
from tests.support.flows import FlowRun, message

ROWS = [message("s", "p", 1, c=None, v=1), message("s", "q", 2, c="x", v=2), message("s", None, 3, c=None, v=3)]
RANKED = "(SELECT *, ROW_NUMBER() OVER (PARTITION BY c ORDER BY {}) AS n FROM s)"


def outcome(sql, rows=ROWS):
    """The results, and the reason of each dead letter by its offset."""
    run = FlowRun(sql)
    run.run(*([each] for each in rows))
    return run.results, {each["offset"]: each["reason"] for each in run.letters}


@pytest.mark.parametrize(("order", "offsets"), [("v DESC", [0, 2]), ("v", [0]), ("ROWTIME", [0])])
def test_a_top_row_whose_only_key_is_null_is_a_dead_letter_of_a_table(order, offsets):
    sql = f"CREATE TABLE r AS SELECT c, v FROM {RANKED.format(order)} WHERE n = 1;"
    assert ([("x", (2,))], dict.fromkeys(offsets, NULL_KEY)) == outcome(sql)


def test_a_ranked_row_of_a_table_is_a_dead_letter_while_its_key_is_null():
    ranked = "SELECT *, ROW_NUMBER() OVER (PARTITION BY ref ORDER BY x) AS n FROM a"
    changes = [message("a", "p", time, ref=ref, x=time) for time, ref in enumerate(["x", None, "y"], 1)]
    found = outcome(f"CREATE TABLE r AS SELECT ref, x FROM ({ranked}) WHERE n = 1;", changes)
    assert ([("x", (1,)), ("x", None), ("y", (3,))], {1: NULL_KEY}) == found


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        (f"STREAM r AS SELECT c, v FROM {RANKED.format('ROWTIME')} WHERE n = 1", {None: (1,), "x": (2,)}),
        (
            f"TABLE r AS SELECT c, n, v FROM {RANKED.format('v DESC')} WHERE n <= 2",
            {(None, 1): (3,), (None, 2): (1,), ("x", 1): (2,)},
        ),
        (f"TABLE r AS SELECT v, COUNT(*) FROM {RANKED.format('v')} WHERE n = 1 GROUP BY v", {1: (1,), 2: (1,)}),
    ],
    ids=["stream", "top-2", "grouped"],
)
def test_null_is_a_partition_of_a_ranking(sql, expected):
    results, letters = outcome(f"CREATE {sql};")
    assert (expected, {}) == (dict(results), letters)


@pytest.mark.parametrize("window", ["", "WINDOW TUMBLING (SIZE 1 SECOND)", "WINDOW SESSION (1 SECOND)"])
def test_a_null_group_key_is_a_dead_letter(window):
    results, letters = outcome(f"CREATE TABLE r AS SELECT c, COUNT(*) FROM s {window} GROUP BY c;")
    assert ([(1,)], dict.fromkeys([0, 2], "group by key is null")) == ([value for _, value in results], letters)


@pytest.mark.parametrize("kind", ["INNER", "LEFT"])
@pytest.mark.parametrize("right", ["b ON s.c = id", "u WITHIN 1 SECOND GRACE PERIOD 0 SECONDS ON s.c = u.c"])
def test_a_null_join_key_matches_nothing(kind, right):
    others = [message("b", None, 1, name="n"), message("u", "p", 1, c=None, w=1)]
    sql = f"CREATE STREAM r AS SELECT s.c, v, {'name' if right[0] == 'b' else 'w'} FROM s {kind} JOIN {right};"
    expected = [(None, (1, None)), (None, (3, None))] if kind == "LEFT" else []
    assert (expected, {}) == outcome(sql, [*others, *ROWS[::2]])


def test_coalesce_gives_the_null_partition_a_key():
    ranked = "SELECT COALESCE(c, '') AS c, v, ROW_NUMBER() OVER (PARTITION BY COALESCE(c, '') ORDER BY v) AS n FROM s"
    assert ([("", (1,)), ("x", (2,))], {}) == outcome(f"CREATE TABLE r AS SELECT c, v FROM ({ranked}) WHERE n = 1;")
