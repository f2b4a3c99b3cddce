"""A deploy warns if a script's tasks leave half of Spark's cores unused."""

import pytest

from pipelines.plan.stage import SCRIPT, NamedStore, Stage, StageInput, StageOutput
from pipelines.scripts.compiler.task_counts import idle_core_notices


def stage(query, stores=("s",), **definition):
    fields = {"inputs": (StageInput("in"),), "output": StageOutput("out", 1), "stores": tuple(map(NamedStore, stores))}
    return Stage(name=query, query=query, kind=SCRIPT, definition={"steps": [], **definition}, tasks=4, **fields)


@pytest.mark.parametrize(
    ("stages", "cores", "warns"),
    [
        ([stage("a")], 7, False),
        ([stage("a"), stage("a")], 8, True),
        ([stage("a"), stage("b")], 8, False),
        ([stage("a", stores=()), stage("b", aggregate={"keys": 0})], 64, False),
    ],
)
def test_only_stages_that_more_tasks_would_help_are_counted(stages, cores, warns):
    assert [True] * warns == ["only 4 of Spark's 8 cores" in each for each in idle_core_notices(stages, cores)]
