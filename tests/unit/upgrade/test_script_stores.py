"""The stores of scripts' operators keep the bytes that 61e590fc wrote (see `script_stores.py`).

A failure means that deployed scripts would not continue. docs/reference/formats.md says how to change a format.
"""

import json

import pyarrow as pa
import pytest

from tests.support.upgrade.installation import HERE, SECOND_RELEASE
from tests.support.upgrade.script_stores import CASES, LATER, STORED, query_of, run, state_of

GOLDEN = json.loads((HERE / "golden" / f"script_stores_{SECOND_RELEASE}.json").read_text())
pytestmark = pytest.mark.parametrize("name", CASES)


def comparable(state):
    """An expiry index is compared by its rows, since Arrow does not promise the bytes of a stream.

    The notes `held.<n>` are no longer written or read.
    """

    def entry(key, value):
        raw = bytes.fromhex(value)
        return (raw[:8], pa.ipc.open_stream(raw[8:]).read_all().to_pylist()) if b"expiry" in bytes.fromhex(key) else raw

    return state["progress"], [
        (
            {name: value for name, value in task["notes"].items() if not name.startswith("held.")},
            {key: entry(key, value) for key, value in task["entries"].items()},
        )
        for task in state["tasks"]
    ]


def test_the_same_records_give_the_same_entries_in_the_same_tasks(name):
    query = query_of(name)
    run(query, STORED)
    assert any(task["entries"] for task in GOLDEN[name]["stored"]["tasks"])
    assert comparable(GOLDEN[name]["stored"]) == comparable(state_of(query))


def test_an_operator_continues_from_the_entries_of_the_release(name):
    query, golden = query_of(name), GOLDEN[name]
    [stage] = query.stages
    stage.progress = dict(golden["stored"]["progress"])
    for task, stored in zip(stage.tasks, golden["stored"]["tasks"], strict=True):
        task.notes = dict(stored["notes"])
        task.entries.update({bytes.fromhex(key): bytes.fromhex(value) for key, value in stored["entries"].items()})
    assert golden["results"] == run(query, LATER)
    assert comparable(golden["finally"]) == comparable(state_of(query))


def test_the_results_depend_on_those_entries(name):
    query = query_of(name)
    query.stages[0].progress = dict(GOLDEN[name]["stored"]["progress"])
    assert GOLDEN[name]["results"] != run(query, LATER)
