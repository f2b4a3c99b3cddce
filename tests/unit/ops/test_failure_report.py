"""A driver's error is stored as data, outlasts its restarts, and is rendered by every view."""

from dataclasses import replace

import pytest
from typer.testing import CliRunner

from ops.cli.main import app
from ops.dagster.status import running_check
from ops.drivers.restarts import Restarts
from ops.drivers.supervision import NextAttempt
from ops.machine.environment import settings_now
from ops.observability.failure import Failure, with_way_back
from ops.observability.lag import PipelineLag
from ops.observability.outcomes import letters_cause
from ops.observability.report_text import report_text, timeline
from ops.observability.states import Health, State
from ops.observability.verdict import Verdict, verdicts
from ops.scripts.deploy import _is_healthy
from pipelines.config.secrets import Secrets
from pipelines.delivery.base import sink_failed
from pipelines.host.error_record import ErrorRecord, Frame
from pipelines.metastore.command import PIPELINE, put
from pipelines.metastore.projection import Snapshot
from pipelines.metastore.revisions import with_history
from pipelines.script_runtime.hosting.failures import query_failure
from pipelines.spark.root_cause import record_of
from pipelines.tables.batch import Delivery
from statestore.errors import Unavailable
from tests.support.ops.dagster_world import living_driver, world
from tests.support.ops.heartbeats import start
from tests.support.ops.status_views import page_html, views
from tests.support.waiting import await_

__all__ = ["living_driver", "start", "world"]
TYPO = ErrorRecord("NameError", "no `amount`", "hourly", frames=(Frame("/jobs/shop.py", 10, "save", "print(amount)"),))
TWO_PM = 14 * 3600.0


def verdict_of(world):
    return verdicts(settings_now(), world.registry)["shop"]


def test_the_report_has_the_time_the_line_the_error_and_the_next_step():
    error = replace(TYPO, revision=2, hint="correct it")
    failure = Failure(error, TWO_PM + 120, TWO_PM + 90, following=NextAttempt(5, TWO_PM + 680))
    verdict = Verdict("shop", State.FAILED, Health.FAILING, "Failing", "", PipelineLag(), None, failure=failure)
    assert [
        "shop is failing since 1970-01-01 14:02 UTC, when revision 2 began. Attempt 5 follows in 80 s.",
        "  query hourly, shop.py:10 in save",
        "      print(amount)",
        "  NameError: no `amount`",
        "  Next: correct it",
    ] == report_text(verdict, TWO_PM + 600).splitlines()


def test_a_revision_that_ran_for_a_day_is_not_blamed():
    failure = Failure(replace(TYPO, revision=2), TWO_PM + 86_400, TWO_PM, attempt=3)
    expected = "failing since 1970-01-02 14:00 UTC. Revision 2 began at 1970-01-01 14:00 UTC. Attempt 3 is in progress."
    assert expected == timeline(failure, failure.since)


@pytest.mark.parametrize(
    ("reasons", "named"),
    [({"a": 3}, "a"), ({"a": 1, "b": 2}, "mostly b"), ({"a": 1, "b": 1, "c": 1}, "3 reasons, such as a")],
)
def test_only_the_reason_of_most_dead_letters_is_said_to_be_that(reasons, named):
    assert letters_cause("shop", reasons).startswith(f"3 dead letters in the last 24 hours: {named}. ")


def test_an_error_lasts_through_restarts_until_its_own_query_makes_progress(world, start):
    driver, progressed, onsets = start({}), {"other": True, "hourly": False}, set()
    for attempt in (1, 2):
        driver.end("failed", "any words", cause=TYPO)
        assert attempt == verdict_of(world).failure.following.number
        claim = world.claim_restart("shop", "driver 7 failed: any words")
        driver = start(progressed)
        Restarts(world.registry.engine).end(claim)
        failure = verdict_of(world).failure
        assert (TYPO.frames, 2, attempt) == (failure.error.frames, failure.error.revision, failure.attempt)
        onsets.add((failure.since, failure.revision_at))
    assert 1 == len(onsets)
    progressed["hourly"] = True
    driver.beat_now()
    await_("health", lambda: verdict_of(world).health is Health.OK)


def test_a_failure_that_began_with_a_revision_names_the_revert(world, start):
    with world.registry.engine.connect() as connection:
        old = Snapshot(connection).get(PIPELINE, "shop")
    new = with_history(old=old, new={**old, "sql": f"{old['sql']} ", "revision": 2}, reverts_to=None)
    world.log.change(put(PIPELINE, "shop", new))
    start({}).end("failed", "any words", cause=TYPO)
    for view in views(settings_now(), world.registry, "shop"):
        assert "go back to revision 1 with rollforward revert shop" in view.replace("`", "")

    row = world.registry.pipeline("shop")
    listed = CliRunner().invoke(app, ["status", "shop"]).stdout
    assert all(f"revision {each.number}       {each.time_text}  SQL" in listed for each in row.revisions)
    later = Failure(replace(TYPO, revision=2), TWO_PM + 86_400, TWO_PM)
    assert later == with_way_back(later, row)


def test_a_kill_for_memory_is_not_blamed_on_an_earlier_error(world, start):
    start({}).end("failed", "any words", cause=TYPO)
    start({"hourly": False})
    world.registry.driver_died(world.registry.driver("shop"), "out of memory: killed by the kernel")
    for view in views(settings_now(), world.registry, "shop"):
        assert "killed by the kernel Next: give the pipeline more memory" in view and "NameError" not in view


def test_the_report_says_when_no_attempt_follows(world, start, monkeypatch):
    monkeypatch.setenv("ROLLFORWARD_RESTART_ATTEMPTS_MAX", "1")
    Restarts(world.registry.engine).end(world.claim_restart("shop", "driver 7 died"))
    start({}).end("failed", "any words", cause=TYPO)
    assert "No attempt follows" in report_text(verdict_of(world))


def test_an_error_stays_text_and_the_read_token_sees_none_of_it(world, start):
    odd = "<script>\x1b[2J\0\ud800" + "x" * 5_000
    frames = (Frame("<script>", 1, "<script>", odd),)
    start({}).end("failed", "<script>", cause=ErrorRecord("<script>", odd, "<script>", odd, frames, {"topic": odd}))
    for view in views(settings_now(), world.registry, "shop"):
        assert "<script>\\x1b[2J" in view and "\x1b" not in view
    # The page has one script of its own.
    assert 1 == page_html(settings_now()).count("<script>")
    assert "script&gt;" not in page_html(settings_now(), shows_errors=False)


@pytest.mark.parametrize("command", ["status", "top --once", "logs shop"])
def test_the_other_commands_show_the_users_line(world, start, command):
    start({}).end("failed", "any words", cause=TYPO)
    (world.home / "logs").mkdir(exist_ok=True)
    (world.home / "logs" / "shop-driver.log").write_text("\tat org.apache\n" * 100)
    shown = CliRunner().invoke(app, command.split(), catch_exceptions=False).stdout.partition("org.apache")[0]
    assert all(part in shown for part in ("query hourly", "shop.py", "in save", TYPO.summary))


def test_the_secrets_of_the_sink_and_of_the_script_are_masked():
    secrets = Secrets()
    secrets.learn({"API_TOKEN": "of-the-script"})
    error = sink_failed(ValueError("of-the-sink, of-the-script"), Delivery("id", 0, ()), ["of-the-sink"])
    assert ErrorRecord("ValueError", "***, ***", "hourly") == record_of(query_failure(error, "hourly", secrets))


def test_a_secret_of_the_environment_is_masked_before_the_message_is_cut(world, start, monkeypatch):
    monkeypatch.setenv("SHOP_TOKEN", "of-the-agent")
    start({}).end("failed", "any words", cause=ErrorRecord("ValueError", "x" * 992 + "of-the-agent"))
    assert "x" * 992 + "***" == verdict_of(world).failure.error.message


@pytest.mark.parametrize(("inner", "hint"), [("", "run `this`"), ("run `that`", "run `that`")])
def test_the_text_of_an_older_driver_is_read_whatever_it_quotes(inner, hint):
    sink = Unavailable("the sink failed", batch=3, cause="Error: `amount` is unknown; try `total`", hint=inner)
    text = str(Unavailable("batch failed", query="q", error=sink, hint="run `this`"))
    message = "batch failed: the sink failed: Error: `amount` is unknown; try `total`"
    assert ErrorRecord("", message, "q", hint, details={"batch": "3"}) == ErrorRecord.from_text(text)


def test_a_busy_batch_that_is_overdue_has_its_own_cause(world, living_driver):
    world.deploy("shop")
    facts = {"query": "q", "open_s": 90_000, "usual_batch_s": 1, "line": "shop.py:7 in save"}
    world.driver_row("shop", living_driver, progress={"queries": [facts]})
    shown = CliRunner().invoke(app, ["status", "shop"], catch_exceptions=False).stdout
    assert shown.startswith("shop is running, in an overdue batch.") and facts["line"] in shown


def test_a_secret_that_the_script_has_loaded_is_in_neither_the_log_nor_the_cause(world, start, monkeypatch, capsys):
    monkeypatch.setenv("SHOP_TOKEN", "from-a-file")
    query_failure(ValueError("401 for from-a-file"), "hourly", Secrets())
    assert "ValueError: 401 for ***\n" in capsys.readouterr().err
    start({}).end("failed", "401 for from-a-file")
    assert "401 for ***" == verdict_of(world).cause


def test_a_literal_secret_on_the_failing_line_is_masked(world, start):
    lines = [
        'Client(api_key="***", region="eu")',
        "connect(user='shop', passwd='***')",
        'connect(password="***")',
        'PASSWORD: str = "***"',
        'DB_PASS = "***"',
        'option("basic.auth.user.info", "***")',
        'conf.set("fs.azure.account.key.shop.dfs.core.windows.net", "***")',
        'post(url, headers={"Authorization": "***", "X-Api-Key": "***"})',
        'post(url, auth=("shop", "***"))',
        'conf.set("fs.s3a.secret.key", "***")',
        'batch.select("passengers", "authorization_id", "amount")',
    ]
    frames = tuple(Frame("shop.py", 1, "save", line.replace("***", "one&two three")) for line in lines)
    start({}).end("failed", "any words", cause=replace(TYPO, frames=frames, message="UID=shop;PWD=one;APP=x"))
    error = verdict_of(world).failure.error
    assert (lines, "UID=shop;PWD=***;APP=x") == ([frame.source for frame in error.frames], error.message)


def test_an_error_that_quotes_binary_data_does_not_cost_the_heartbeat(world, start):
    start({}).end("failed", "bad value a\0b\udcff")
    assert "bad value ab\\udcff" == world.registry.driver("shop").error


def test_a_script_that_has_finished_after_a_failed_write_keeps_the_warning(world, living_driver):
    world.deploy("shop")
    world.driver_row("shop", living_driver, state="finished", error="query hourly cannot write")
    living_driver.kill()
    living_driver.wait()
    world.log.desire("shop", "stopped")
    verdict = verdict_of(world)
    assert "shop is finished, a write failed.\n  Query hourly cannot write" == report_text(verdict)
    assert (Health.WARNING, False) == (verdict.health, running_check(verdict)["passed"])


@pytest.mark.parametrize("state", ["finished", "stopped"])
def test_a_restore_point_that_an_end_has_missed_is_shown(world, living_driver, state):
    world.deploy("shop")
    error = "query hourly gets no new restore points: the disk is full"
    world.driver_row("shop", living_driver, state=state, error=error, progress={"trouble": "no-points"})
    living_driver.kill()
    living_driver.wait()
    world.log.desire("shop", "stopped")
    verdict = verdict_of(world)
    assert Health.WARNING == verdict.health
    text = " ".join(report_text(verdict).split())
    assert "gets no new restore points" in text and "write" not in text


@pytest.mark.parametrize(("trouble", "delivers"), [("failed-write", True), ("retrying", False)])
def test_a_replacement_knows_that_a_caught_error_holds_no_rows_back(world, living_driver, trouble, delivers):
    world.deploy("shop")
    world.driver_row("shop", living_driver, error="any words", progress={"trouble": trouble})
    assert delivers == _is_healthy(world.registry, "shop")
