"""The reference of `status --json` has exactly the fields that the command prints, with their types."""

import json
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from typer.testing import CliRunner

from docs.tools.status_fields import OBJECTS
from ops.cli.main import app
from ops.mailbox.group import AgentGroup
from ops.observability.delays import Delay, QueryName, Reason
from ops.observability.lag import PipelineLag, QueryLag
from ops.rescaling.advice import Suggestion
from ops.rescaling.pending import PendingChange
from ops.undo.progress import UndoProgress
from pipelines.driver.servers.standbys import Standbys
from pipelines.host.error_record import ErrorRecord, Frame
from pipelines.metastore.agents import AgentRow
from pipelines.metastore.command import PIPELINE, put
from pipelines.metastore.revisions import GitCommit, with_git
from pipelines.metastore.standing_warnings import OWED_BACKFILL, StandingWarning, StandingWarnings
from pipelines.metastore.validate import DESIRED
from pipelines.scripts.deployment.definition import QueryRecord, Script
from tests.support.batches import batch_row
from tests.support.ops.dagster_world import living_driver, world

__all__ = ["living_driver", "world"]
TYPES = {
    "string": (str,),
    "number": (int, float),
    "boolean": (bool,),
    "list": (list,),
    "object": (dict,),
    "map": (dict,),
}


@pytest.fixture
def answer(world, living_driver, monkeypatch) -> dict[str, Any]:
    """A status in which each optional object is present somewhere."""
    lag = PipelineLag(offsets=3, seconds=2, queries=(QueryLag(query="cities", offsets=3, seconds=2),))
    error = ErrorRecord("KeyError", "a", frames=(Frame("job.py", 5, "save"),))
    advice = Suggestion(("cities",), 2, 4, "Rescale it.")
    agent = AgentRow(name="a", host="h", heartbeat_at=time.time(), stopped=False)
    found = {
        "ops.observability.verdict.measure_lags": dict.fromkeys(("failed", "script", "restoring"), lag),
        "ops.observability.failure._error": error,
        "ops.observability.verdict.upstream_delay": Delay(QueryName("failed", "cities"), Reason.FAILING, seconds=2),
        "ops.observability.verdict.read_progress": {"failed": UndoProgress("check", "", is_running=True)},
        "ops.rescaling.advice.suggest_rescale": advice,
        "ops.rescaling.advice.suggest_one_task": advice,
        "ops.rescaling.pending.pending_change": PendingChange("rescale", 4, "Run it again."),
        "ops.mailbox.group.read_group": AgentGroup("a", {"a": agent}, {}, frozenset()),
        "ops.observability.verdict.read_group": AgentGroup("a", {"a": agent}, {}, frozenset()),
    }
    for name, value in found.items():
        monkeypatch.setattr(name, lambda *_, value=value: value)
    monkeypatch.setenv("ROLLFORWARD_AGENT", "a")

    world.deploy("failed")
    world.dead_driver("failed", state="failed", error="batch failed")
    query = QueryRecord("copy", "spark", "it has no state", "checkpoint", "topic", "at-least-once", "")
    script = Script("job.py", "", queries=(query,)).to_json()
    body = {"sql": "", "sources": [], "queries": [], "deployed_at": 0.0, "script": script}
    body = with_git(body, GitCommit("1f"))
    world.log.change(put(PIPELINE, "script", body), put(DESIRED, "script", {"state": "stopped"}))
    owed = StandingWarning("copy", OWED_BACKFILL, "It is undone.", 0, 3_600_000)
    StandingWarnings(world.registry.engine).add(world.registry.pipeline("script"), owed)

    standbys = Standbys(SimpleNamespace(addresses=()), None, 1)
    server = {
        "standbys": standbys.describe(SimpleNamespace(spec=SimpleNamespace(name="cities-0"))),
        "restoring": [{"percent": 40, "left_s": 2.0}],
    }
    world.deploy("restoring")
    world.driver_row("restoring", living_driver, servers=[server], progress={"queries": [{"query": "cities"}]})
    world.registry.add_batch(batch_row("restoring", "cities", 4, records=9, finished_at=1.0))
    world.registry.add_recovery("restoring", "start", {"task": "cities-0", "way": "snapshot"})
    return json.loads(CliRunner().invoke(app, ["status", "--json"], catch_exceptions=False).stdout)


def fields_in(value: Any, path: str = "") -> Iterator[tuple[str, str, Any]]:
    """The path of each object, with each of its fields' names and values. The keys of a documented map are data."""
    if isinstance(value, list):
        for each in value:
            yield from fields_in(each, f"{path}[]")
    elif isinstance(value, dict):
        for name, each in value.items():
            yield path, name, each
            if OBJECTS.get(path, {}).get(name, ("",))[0] != "map":
                yield from fields_in(each, f"{path}.{name}".removeprefix("."))


def test_every_field_is_described_and_no_other(answer):
    described = {(path, name) for path, fields in OBJECTS.items() for name in fields}
    assert described == {(path, name) for path, name, _ in fields_in(answer)}


def test_every_value_has_the_described_type(answer):
    values = [(path, name, value) for path, name, value in fields_in(answer) if value is not None]
    assert values
    assert [] == [(path, name, v) for path, name, v in values if type(v) not in TYPES[OBJECTS[path][name][0]]]
