"""What a comparison must not let a script do, and what it must not overlook in it."""

import runpy
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from typer.main import get_command
from typer.testing import CliRunner

from ops.cli.main import app
from ops.scripts.compare import _isolated
from pipelines.config.settings import Settings
from pipelines.script_runtime.hosting.later_queries import later_start
from pipelines.script_runtime.queries.live import Queries

STEPS = "def copy(*_): writer.start(); wait()\ndef totals(*_): writer.start(); wait()\n"


@pytest.mark.parametrize(
    ("script", "queries_end", "line"),
    [
        ("q = writer.start()\nwait(5)\nprint(q.status)", True, None),
        ("writer.start()\nwait()\nwriter.toTable('t')", False, None),
        ("writer.start()\nwait()\nwriter.toTable('t')", True, 3),
        ("writer.start()\nwait(5)\nwriter.start()", False, 3),
        ("writer.start()\nwhile True:\n    wait(5)", False, None),
        ("for topic in 'ab':\n    writer.start()\n    wait()", True, 2),
        ("def copy():\n    writer.start()\n    wait()\ndef both():\n    copy()\ncopy()\nboth()", True, 7),
        ("def main():\n    writer.start()\n    wait()\ndef other():\n    writer.start()\nmain()", True, None),
        (STEPS + "for step in (copy, totals): step()", True, 3),
        (STEPS + "steps = [copy, totals]\nfor step in steps: step()", True, 4),
        (STEPS + "steps = {1: totals}\ncopy()\nsteps[1]()", True, 5),
        (STEPS + "later = lambda: writer.start()\ncopy()\nlater()", True, 5),
        (STEPS + "writer.later = totals\ncopy()\nwriter.later()", True, 5),
        (STEPS + "[copy() for topic in 'ab']", True, 3),
        (STEPS + "list(map(copy, 'ab'))", True, 3),
        (STEPS + "copy(); totals()", True, 3),
        (STEPS + "totals(copy())", True, 3),
        (STEPS + "class Job:\n    def __init__(self): totals()\ncopy()\nJob()", True, 6),
        (STEPS + "copy()\nimport other", True, 4),
        (STEPS + "copy()\nimport json\nprint(json.dumps(window.start))\nspark.stop()", True, None),
        ("wait(writer.start())", True, None),
    ],
)
def test_a_query_after_the_first_wait_is_noticed(tmp_path, script, queries_end, line):
    class Writer:
        def start(self):
            pass

    def pause():
        raise SystemExit(
            later_start([sys._getframe()], {"job.py": script.encode(), "other.py": b""}, queries_end=queries_end)
        )

    path = tmp_path / "job.py"
    path.write_text(script)
    wait = Queries(pause).await_any
    # In a thread, whose stack has only the script.
    with ThreadPoolExecutor() as pool, pytest.raises(SystemExit) as paused:
        pool.submit(runpy.run_path, str(path), {"writer": Writer(), "wait": partial(wait_for, wait)}).result()
    assert paused.value.code == ("" if line is None else f"job.py, line {line}")


def wait_for(wait, timeout_s=None):
    wait(timeout_s)


def test_no_setting_that_names_a_place_reaches_the_scratch_pipeline(tmp_path, monkeypatch):
    monkeypatch.setenv("ROLLFORWARD_METASTORE_URL", "postgresql://db/live")
    places = {
        "snapshot_url": "s3://live",
        "archive_url": "s3://live",
        "state_dir": "/live",
        "bootstrap_servers": "live:1",
    }
    live = Settings(**places, store_server_addresses=["tls://live:1"], spark_master="spark://live:1", tasks=7)
    scratch = _isolated(live, tmp_path)
    assert "live" not in str(vars(scratch))
    assert (scratch.tasks, scratch.home, scratch.snapshot_config()) == (7, tmp_path, None)


def test_it_takes_every_option_of_deploy():
    commands = get_command(app).commands
    deploy, compare = ({name for each in commands[name].params for name in each.opts} for name in ("deploy", "compare"))
    assert deploy <= compare


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("job.sql",), "only a PySpark script"),
        (("job.py", "--from", "-5", "--start-from", "state"), "not both"),
        (("job.py", "--from", "-5", "--to", "-9"), "must be after"),
        (("job.py", "--to", "noon"), "not a time"),
    ],
)
def test_wrong_usage_is_rejected_before_the_script_runs(tmp_path, monkeypatch, words, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / words[0]).touch()
    result = CliRunner().invoke(app, ["compare", "--json", *words])
    assert (result.exit_code, message in result.output) == (2, True)
