"""Which revisions a definition lists."""

from pipelines.metastore.pipeline_body import empty_body
from pipelines.metastore.replacement import next_revision
from pipelines.metastore.revisions import revisions_of, way_back, with_history


def replaced(body, sql, reverts_to=None):
    return with_history(old=body, new=next_revision({**body, "sql": sql}), reverts_to=reverts_to)


def test_a_definition_of_an_earlier_release_lists_its_own_revision():
    assert [(1, 5.0)] == [(each.number, each.at) for each in revisions_of(empty_body(5.0))]
    old, new = revisions_of(replaced({**empty_body(5.0), "revision": 7}, "new"))
    assert (7, "time unknown", 8) == (old.number, old.time_text, new.number)


def test_the_way_back_is_other_code_that_was_not_just_reverted():
    good = {**empty_body(), "sql": "good"}
    bad = replaced(good, "bad")
    assert 1 == way_back(revisions_of(bad)).number
    for body in (good, replaced(good, "good"), replaced(bad, "good", reverts_to=1)):
        assert way_back(revisions_of(body)) is None
