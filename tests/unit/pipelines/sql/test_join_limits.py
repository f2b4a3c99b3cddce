"""Joins of other dialects are refused by name, and a hot key's matches are computed in pieces."""

import pytest

from pipelines.engine.task_context import AttemptContext
from pipelines.operators import projection
from pipelines.operators.joins import foreign_key, streams
from pipelines.sql import SqlError, parse_pipeline
from tests.support.flows import SOURCES, FlowRun, message


@pytest.mark.parametrize(
    ("select", "named"),
    [
        ("SELECT * FROM s ANTI JOIN a ON k = id", "ANTI JOIN"),
        ("SELECT * FROM s x LEFT ANTI JOIN a ON k = id", "ANTI JOIN"),
        ("SELECT * FROM s JOIN a ON k = a.id SEMI JOIN b ON c = b.id", "SEMI JOIN"),
        ("SELECT * FROM s ASOF LEFT JOIN a ON k = id", "ASOF JOIN"),
        ("SELECT * FROM s AS x NATURAL JOIN a", "NATURAL JOIN"),
        ("SELECT * FROM s JOIN a USING (id)", "USING"),
        ("WITH x AS (SELECT * FROM s) SELECT * FROM x", "WITH ... AS"),
    ],
)
def test_a_form_of_another_dialect_is_named(select, named):
    with pytest.raises(SqlError, match=rf"UNSUPPORTED_FEATURE\] {named} is not supported"):
        parse_pipeline(f"{SOURCES} CREATE STREAM r AS {select};", pipeline="p")


def test_these_words_can_still_be_aliases():
    for select in ("SELECT anti.* FROM s anti", "SELECT semi.k, x FROM s AS semi JOIN a ON k = id"):
        assert parse_pipeline(f"{SOURCES} CREATE STREAM r AS {select};", pipeline="p").plans


@pytest.fixture
def pieces(monkeypatch):
    """The sizes of the pieces that are handed to the store server."""
    monkeypatch.setattr(projection, "_BATCH_BYTES", 1)
    sizes, output = [], AttemptContext.output
    monkeypatch.setattr(AttemptContext, "output", lambda self, rows: (sizes.append(len(rows)), output(self, rows)))
    return sizes


def test_the_pairs_of_a_hot_key_are_staged_in_pieces(monkeypatch, pieces):
    monkeypatch.setattr(streams, "_PAIRS_AT_ONCE", 100)
    run = FlowRun("CREATE STREAM r AS SELECT s.k, v, w FROM s JOIN u WITHIN 1 HOUR ON s.k = u.k;")
    run.run([message("s", "hot", 1, v=n) for n in range(30)], [message("u", "hot", 2, w=n) for n in range(30)])
    assert sorted(value for _, value in run.results) == [(v, w) for v in range(30) for w in range(30)]
    assert max(pieces) == 100


def test_the_rows_of_a_hot_foreign_key_are_updated_in_pieces(monkeypatch, pieces):
    monkeypatch.setattr(foreign_key, "_PAGE_ROWS", 100)
    run = FlowRun("CREATE TABLE r AS SELECT a.id, name FROM a JOIN b ON ref = b.id;")
    run.run([message("a", str(n), 1, ref="hot") for n in range(450)], [message("b", "hot", 2, name="n")])
    assert sorted(run.results) == sorted((str(n), ("n",)) for n in range(450))
    assert max(pieces) == 100
