"""Every public member of PySpark's API for running queries is implemented, and compared with Spark or documented."""

import inspect
import re
from pathlib import Path

import pytest
from pyspark.sql.streaming import listener, query, state, stateful_processor

from pipelines.operators.processor import state as ours
from pipelines.script_runtime.hosting.intercept import ScriptStreams
from pipelines.script_runtime.queries.live import LiveQuery

_ROOT = Path(__file__).parents[4]
_REPLACED = {
    query.StreamingQuery: LiveQuery,
    query.StreamingQueryManager: ScriptStreams,
    stateful_processor.StatefulProcessorHandle: ours.Handle,
    stateful_processor.ValueState: ours.ValueState,
    stateful_processor.ListState: ours.ListState,
    stateful_processor.MapState: ours.MapState,
}
_CLASSES = [
    each
    for module in (listener, query, state, stateful_processor)
    for _, each in inspect.getmembers(module, inspect.isclass)
    # The first is Py4J's adapter of a listener. The second works on the checkpoint of a stopped query.
    if each.__module__ == module.__name__
    and each.__name__ not in ("JStreamingQueryListener", "StreamingCheckpointManager")
]
# PySpark uses these itself, to make and serialize the objects, and on Spark Connect.
_PLUMBING = {"fromJson", "fromJObject", "json", "prettyJson", "spark", "NO_TIMESTAMP"}


def members(kind):
    return {name for name in vars(kind) if not name.startswith("_")} - _PLUMBING


@pytest.mark.parametrize("theirs", _REPLACED, ids=lambda each: each.__name__)
def test_no_member_of_a_replaced_class_is_missing_or_left_to_spark(theirs):
    own = [each for each in _REPLACED[theirs].__mro__ if each.__module__.startswith("pipelines.")]
    assert set() == members(theirs).difference(*map(vars, own))


@pytest.mark.parametrize("theirs", _CLASSES, ids=lambda each: each.__name__)
def test_each_member_is_compared_with_spark_or_is_in_the_reference(theirs):
    support = _ROOT / "tests/support"
    compared = [support / "differential/query_api.py", *(support / "pyspark_jobs/jobs").glob("*.py")]
    used = {name for path in compared for name in re.findall(r"(?:\.|def |\")(\w+)", path.read_text())}
    page = (_ROOT / "docs/reference/spark-differences.md").read_text()
    section = page.partition("## Progress reports and the query API")[2]
    listed = set(re.findall(r"\w+", " ".join(re.findall(r"`(.+?)`", section.partition("\n## ")[0]))))
    assert set() == members(theirs) - used - listed
