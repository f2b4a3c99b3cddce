"""Which input of a query gets a corrected dead letter."""

from pipelines.plan.stage import SCRIPT, Stage, StageInput, StageOutput
from pipelines.plan.subscriptions import Subscriptions
from pipelines.sources.replays import Address, Correction, ReplayReader


def test_a_correction_goes_to_the_source_that_reads_its_topic_now():
    sources = [["a"], ["b"]]
    numbers = Subscriptions.first(sources).changed_to(sources[::-1], str).changed_to(sources, str)
    stage = Stage(
        name="q",
        query="q",
        kind=SCRIPT,
        definition=numbers.to_definition(),
        inputs=tuple(map(StageInput, numbers.topics)),
        output=StageOutput("out"),
        tasks=1,
    )
    correction = Correction(Address("", 0, "q", "", "a", 0, 0), None)
    assert 0 == numbers.source_of(ReplayReader("p", stage, "", None, None).input_of(correction))
