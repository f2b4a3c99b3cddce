"""What a repeated deploy keeps and checks. Nothing here needs Spark or Kafka."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from ops.cli.deploy_script import _show_dry_run
from ops.undo.outlook import Outlook
from pipelines.config.settings import Settings
from pipelines.metastore import topic_preview
from pipelines.script_runtime.inspection import Inspector
from pipelines.script_runtime.queries.live import Queries
from pipelines.scripts.compiler import planner
from pipelines.scripts.compiler.query import STATELESS, CompiledQuery, RunsOnSpark
from pipelines.scripts.deployment.bundle import collect
from pipelines.scripts.deployment.definition import ROLLFORWARD, SPARK, Inspection, QueryRecord, Request, Script
from pipelines.scripts.deployment.variables import Secrets
from pipelines.tables.writer import Writer
from pipelines.undo.sink_plan import Effect
from statestore.errors import InvalidInput

KNOWN = QueryRecord("out", SPARK, STATELESS.reason, "", "foreach", "at-least-once", "rows come again")


@pytest.fixture
def plan(monkeypatch, tmp_path):
    """Plans the query `known` again; the compiler answers `compiled`."""
    monkeypatch.setattr(planner, "Admin", lambda _config: None)
    monkeypatch.setattr(planner, "kafka_sources", lambda _frame: [])
    monkeypatch.setattr(planner, "with_lineage", lambda record, *_: record)
    monkeypatch.setattr(planner, "reads_socket", lambda _frame: False)
    monkeypatch.setattr(planner, "describe_steps", lambda _request: ("all in Spark", False))
    settings = Settings(home=tmp_path, bootstrap_servers="unused.invalid:9092")
    frame = SimpleNamespace(sparkSession=SimpleNamespace(conf={}), schema=[])

    def planned(known, compiled, *, replaces=False, require=""):
        monkeypatch.setattr(planner, "compile_query", lambda _request: compiled)
        script = Script("job.py", "code", require=require, queries=(known,))
        made = planner.Planner("p", script, {}, settings, Secrets(), replaces=replaces)
        return made.plan(frame, Writer("foreach", query_name="out"), Queries()).record

    return planned


def test_require_also_rejects_a_deployed_query(plan):
    assert plan(KNOWN, STATELESS) == KNOWN
    with pytest.raises(InvalidInput, match="not exactly-once"):
        plan(KNOWN, STATELESS, require="exactly-once")


def test_a_replacement_does_not_put_new_state_on_spark(plan):
    assert plan(KNOWN, CompiledQuery((), ()), replaces=True).engine == SPARK
    on_engine = CompiledQuery(((SimpleNamespace(state_schema="counts"), None),), ())
    with pytest.raises(InvalidInput, match="new queryName"):
        plan(KNOWN, on_engine, replaces=True)
    assert plan(KNOWN, RunsOnSpark("it samples"), replaces=True).reason == "it samples"
    kept = plan(replace(KNOWN, reason="it samples"), on_engine, replaces=True)
    assert (kept.engine, "new queryName" in kept.reason) == (SPARK, True)


def test_a_variable_that_only_env_named_is_kept(monkeypatch, tmp_path):
    script = tmp_path / "job.py"
    script.write_text("pass")
    # The deploy gives its process the saved values.
    monkeypatch.setenv("PGPASSWORD", "saved")
    deployed = Script("job.py", "code", variables=("PGPASSWORD",))
    inspector = Inspector(Request("p", script), Settings(home=tmp_path), lambda _packages: [], deployed, {})
    assert inspector._variables(collect(script, (), [])) == {"PGPASSWORD": "saved"}


def test_a_dry_run_lists_every_query_with_its_steps(capsys, tmp_path, monkeypatch):
    monkeypatch.setattr(topic_preview, "topics_to_create", lambda *_, **__: {})
    script = Script("job.py", "code", queries=(replace(KNOWN, name="copy", engine=ROLLFORWARD), KNOWN))
    found = Inspection(script, (), b"", {}, (), {"copy": "all in Arrow"})
    undo = {"copy": Outlook(Effect.REMOVED), "out": Outlook(obstacle="it has state")}
    _show_dry_run(Settings(home=tmp_path), "p", found, [], undo, json=False)
    copy, out, end = capsys.readouterr().out.split("\n\n")
    assert copy.startswith("Query copy") and copy.endswith("all in Arrow\n  undo       removes the rows")
    assert out.startswith("Query out") and KNOWN.reason in out and "all in Spark\n" in out
    assert out.endswith("not possible, because it has state")
    assert end == "Would create no topics.\nNothing was changed.\n"


def test_a_dry_run_that_has_left_changes_does_not_deny_it(capsys, tmp_path, monkeypatch):
    monkeypatch.setattr(topic_preview, "topics_to_create", lambda *_, **__: {})
    found = Inspection(Script("job.py", "code"), (), b"", {}, (), remains=("/lake/a (it could not be removed)",))
    _show_dry_run(Settings(home=tmp_path), "p", found, [], {}, json=False)
    shown = capsys.readouterr().out
    assert shown == "Would create no topics.\nThe script has left changes in /lake/a (it could not be removed).\n"
