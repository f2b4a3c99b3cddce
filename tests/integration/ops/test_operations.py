"""Operations and the report, through the client, real API servers and a real driver."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from rollforward import Client, OperationFailed, RollforwardError

from ops.drivers import control
from pipelines.metastore.embedded import execute
from pipelines.metastore.recomputes import Recomputes
from pipelines.metastore.statement import deploy_script
from statestore.failpoints import OPERATION_POINTS, arm
from tests.support.agent import AgentWorld
from tests.support.manual import example
from tests.support.ops.sales import GUIDE, READ_TOKEN, Sales
from tests.support.pipeline import settings_for
from tests.support.served import TOKEN, Server
from tests.support.waiting import await_

DAY, HOUR = datetime(2026, 3, 1, tzinfo=UTC), timedelta(hours=1)
GRACE = timedelta(minutes=10)


@pytest.fixture(scope="module")
def sales(kafka, tmp_path_factory):
    """A running pipeline whose first hour has closed, with 100 cents."""
    folder = tmp_path_factory.mktemp("operations")
    with closing(Sales(settings_for(folder / "home", kafka), "operated", folder)) as sales:
        assert sales.query().commit is None
        assert sales.client.start(sales.name).result["pid"] == sales.registry.driver(sales.name).pid
        sales.order(DAY, 100)
        sales.order(DAY + 30 * HOUR, 1)
        yield sales


def rejected(call, *arguments, **options):
    with pytest.raises(RollforwardError) as raised:
        call(*arguments, **options)
    return raised.value.status, str(raised.value)


@pytest.mark.prerelease
def test_the_guides_backfill_adds_a_late_order_once(sales, capsys):
    before = sales.cents()[0]
    sales.order(DAY, 5)
    assert before == sales.cents()[0]
    code = example(GUIDE, "python", "client.backfill").replace("http://127.0.0.1:8088", sales.server.url)
    for _ in range(2):
        exec(code.replace('"sales"', repr(sales.name)), {"token": TOKEN})
        assert example(GUIDE, "text", "succeeded") == capsys.readouterr().out
    assert before + 5 == sales.cents()[0]
    assert 409 == rejected(sales.client.backfill, sales.name, DAY, DAY + HOUR, key="march-1")[0]


def test_concurrent_requests_with_one_key_begin_one_operation(sales):
    with ThreadPoolExecutor(8) as threads:
        found = list(threads.map(lambda _: sales.client.snapshot(sales.name, key="once"), range(8)))
    assert 1 == len({each.id for each in found}) and found[0].result["tasks"]


def test_bad_requests_begin_nothing(sales):
    client, name, before = sales.client, sales.name, len(sales.operations())
    reader = Client(sales.server.url, READ_TOKEN)
    cases = [
        (400, "is empty", rejected(client.backfill, name, DAY, DAY)),
        (400, "whole hours", rejected(client.backfill, name, DAY, DAY + GRACE)),
        (400, "no such table", rejected(client.backfill, name, DAY, DAY + HOUR, query="other")),
        (400, "not both", rejected(client.rewind, name, at=DAY, before_revision=1)),
        (400, "invalid request", rejected(client.begin, name, {"kind": "stop", "force": True})),
        (400, "no such query", rejected(client.report, name, "other")),
        (404, name, rejected(client.stop, "other")),
        (404, "no such operation", rejected(client.operation, name, "0")),
        (403, "reads only", rejected(reader.stop, name)),
    ]
    assert [] == [case for case in cases if case[0] != case[2][0] or case[1] not in case[2][1]]
    assert before == len(sales.operations())


def test_the_report_has_the_commit_and_the_watermark_also_for_the_read_token(sales):
    report = Client(sales.server.url, READ_TOKEN).report(sales.name)
    (query,) = report.queries
    assert ("running", 1, "") == (report.state, report.revision, report.cause)
    assert DAY + 30 * HOUR - GRACE == query.watermark == query.complete_until
    assert query.batch >= 1 and query.has_watermark


def test_a_failed_operation_has_its_reason(sales):
    with pytest.raises(OperationFailed, match="the first revision has no code before it") as raised:
        sales.client.revert(sales.name)
    assert "failed" == raised.value.operation.state


@pytest.mark.prerelease
def test_another_server_ends_or_continues_what_a_killed_one_began(sales, tmp_path):
    stored, done = OPERATION_POINTS
    killed = Client(sales.server.url, TOKEN, outage_s=0)

    def backfill(client, key):
        return client.backfill(sales.name, DAY, DAY + HOUR, key=key)

    def kill_at(point, call):
        arm(sales.points, point)
        assert rejected(call)[0] is None
        sales.server.again()

    with closing(Server(sales.settings, tmp_path)) as server:
        other, before = Client(server.url, TOKEN), sales.cents()[0]
        for point in (stored, done):
            sales.order(DAY, 5)
            asked = len(Recomputes(sales.registry.engine).applied(sales.name, since=0))
            kill_at(point, lambda point=point: backfill(killed, point))
            assert other.operation(sales.name, sales.operations()[-1].id).is_running
            sales.let_heartbeats_expire()
            assert 1 == backfill(other, point).result["queries"][0]["corrected"]
            assert asked + 1 == len(Recomputes(sales.registry.engine).applied(sales.name, since=0))
        assert before + 10 == sales.cents()[0]

        kill_at(stored, lambda: killed.stop(sales.name, key="stop"))
        sales.let_heartbeats_expire()
        with pytest.raises(OperationFailed, match="was interrupted"):
            other.stop(sales.name, key="stop")
        assert "running" == other.report(sales.name).state


@pytest.mark.full
def test_under_an_agent_a_pipeline_is_recovered_reverted_rewound_and_stopped(settings, unique, tmp_path):
    with closing(AgentWorld(settings, tmp_path)) as agent, closing(Sales(agent.settings, unique, tmp_path)) as sales:
        agent.start()
        client = sales.client
        client.start(unique)
        sales.order(DAY, 100)
        sales.order(DAY + 2 * HOUR, 1)
        assert not client.recover(unique).result["relaunched"]
        os.kill(first := sales.registry.driver(unique).pid, signal.SIGKILL)
        await_("its death", lambda: first not in agent.drivers())
        assert client.recover(unique).result["pid"] != first

        assert client.stop(unique).result["was_running"] and not agent.drivers()
        with pytest.raises(OperationFailed, match="pipeline was stopped"):
            client.backfill(unique, DAY, DAY + HOUR)
        execute(
            deploy_script(sales.sql.replace("GROUP BY", "WHERE cents < 10 GROUP BY"), unique, replaces=True),
            agent.settings,
        )
        client.start(unique)
        sales.order(DAY + 2 * HOUR, 500)
        sales.order(DAY + 5 * HOUR, 2)
        assert ([100, 1, 2], DAY + 5 * HOUR - GRACE) == (sales.cents(), sales.query().complete_until)

        assert not client.revert(unique, dry_run=True).result["changed"]
        assert 3 == client.revert(unique).result["revision"]
        client.stop(unique)
        assert client.rewind(unique, before_revision=2, dry_run=True).result["dry_run"]
        client.rewind(unique, before_revision=2)
        assert DAY + 2 * HOUR - GRACE == sales.query().complete_until
        client.start(unique)
        await_("the replay", lambda: DAY + 5 * HOUR - GRACE == sales.query().complete_until)
        assert [100, 501, 2] == sales.cents()
        control.stop(agent.settings, agent.registry, unique)
