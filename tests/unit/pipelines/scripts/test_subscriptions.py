"""An input number belongs to one topic of one source for good."""

import random
from dataclasses import replace

from pipelines.plan.replacement import CHANGED, INCOMPATIBLE, compare
from pipelines.plan.stage import SCRIPT, Stage, StageInput, StageOutput, stage_from_json
from pipelines.plan.subscriptions import READ, Subscriptions
from tests.support.seeds import chosen_seed


def planned(sources, deployed=None, topic_id=str):
    """Each source is a string of its topics' letters."""
    numbers = Subscriptions.of(deployed).changed_to(sources, topic_id) if deployed else Subscriptions.first(sources)
    definition = {"steps": [READ + ", ".join(each) for each in sources], **numbers.to_definition()}
    inputs = tuple(map(StageInput, numbers.topics))
    return stage_from_json(Stage("q", "q", SCRIPT, definition, inputs, StageOutput("out"), 1).text)


def read(stage):
    return {number: each.topic for number, each in stage.read_inputs.items()}


def change(old, new):
    return compare({"q": [old]}, {"q": [new]})[0]


def test_no_history_gives_a_number_to_another_topic():
    draw = random.Random(chosen_seed())
    stage, owners = planned(["a", "b"]), {}
    for _ in range(200):
        sources = ["".join(draw.sample("abcd", draw.randint(1, 3))) for _ in range(2)]
        before, stage = stage, planned(sources, stage)
        assert INCOMPATIBLE != change(before, stage).change
        assert sources == ["".join(map(read(stage).get, each)) for each in Subscriptions.of(stage).sources]
        assert all(topic == owners.setdefault(number, topic) for number, topic in read(stage).items())
        # Every driver plans the query again.
        assert stage == planned(sources, stage)


def test_a_topic_that_comes_back_has_its_number_unless_it_was_recreated():
    without = planned(["b"], planned(["ab"]))
    assert {0: "a", 1: "b"} == read(planned(["ab"], without))
    assert {1: "b", 2: "a"} == read(planned(["ab"], without, str.upper))


def test_a_topic_that_moves_to_another_source_is_removed_and_added():
    assert {2: "b", 3: "a"} == read(planned(["b", "a"], planned(["a", "b"])))


def test_a_source_that_the_query_uses_twice_is_one():
    stage = replace(planned(["ab", "c"]), definition={"steps": ["read a, b", "join", "read a, b", "read c"]})
    assert [[0, 1], [2]] == Subscriptions.of(stage).sources


def test_another_number_of_sources_is_rejected():
    for old in (planned(["a"]), planned(["a"], planned(["ab"]))):
        assert "changed: number of sources" == change(old, planned(["a", "b"], old)).reason


def test_deployed_topics_keep_their_starting_offsets():
    old = replace(planned(["a"]), inputs=(StageInput("a", {"0": 7}),))
    changed = change(old, planned(["ba"], old))
    assert (CHANGED, ("b is read from its beginning",)) == (changed.change, changed.notes)
    assert [{"0": 7}, {}] == [each.start for each in changed.stages[0].inputs]
