"""A bad revision of a windowed aggregate is undone by clicks in Dagster, while an agent runs its drivers."""

import json
import re
import shutil
from collections import Counter
from contextlib import ExitStack, closing

import pytest

from docs.tools.dagster_pages import Dagster, browser_page
from infra import dagster
from ops.local_stack.start import DAGSTER_MODULE, DAGSTER_START_PAGE, dagster_yaml, stack_environment
from ops.observability.launchpad import REWIND_JOB, REWIND_OP, launchpad_link
from tests import ROOT
from tests.support.agent import AgentWorld
from tests.support.needs import require_program
from tests.support.scripts import ScriptWorld
from tests.support.waiting import await_

pytestmark = pytest.mark.timeout(1200)
NAME = "orders"
JOB = """
import os
from pyspark.sql import SparkSession, functions as F

spark = SparkSession.builder.getOrCreate()
kafka, topic = {"kafka.bootstrap.servers": os.environ["BROKERS"]}, os.environ["TOPIC"]
records = spark.readStream.format("kafka").load(**kafka, subscribe=topic, startingOffsets="earliest")
orders = records.select(F.from_json(F.col("value").cast("string"), "at TIMESTAMP, amount LONG").alias("o")).select("o.*")
valid = orders.where("CONDITION").withWatermark("at", "1 hour")
totals = valid.groupBy(F.window("at", "1 hour")).agg(F.sum("amount").alias("total"))
rows = totals.selectExpr("string(bigint(window.start)) AS key", "string(total) AS value")
rows.writeStream.format("kafka").outputMode("update").start(**kafka, topic=topic + "-totals", queryName="hourly")
spark.streams.awaitAnyTermination()
"""
FIRST_HOUR_S = 1_772_323_200


class Orders(ScriptWorld):
    """`expected` has the total of each window, as a job without the bug computes it."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.expected = Counter()

    def deploy_with(self, condition):
        self.write("job.py", JOB.replace("CONDITION", condition))
        self.deploy("--replace")

    def order(self, *hours):
        """Send a small and a large order in each hour, and wait until the last of those windows has a result."""
        starts = [FIRST_HOUR_S + 3600 * hour for hour in hours]
        self.send(*(json.dumps({"at": start + 60, "amount": amount}) for start in starts for amount in (5, 500)))
        self.expected.update(dict.fromkeys(starts, 505))
        await_("the newest window", lambda: starts[-1] in self.totals(), 300, every_s=1)

    def totals(self):
        driver = self.registry.driver(self.name)
        assert "failed" != driver.state, driver.error
        return {int(each.key): int(each.value) for each in self.records(f"{self.name}-totals")}


@pytest.fixture
def orders(settings, tmp_path):
    """A running pipeline whose second revision has been dropping the large orders. Its project is gone."""
    require_program("chromium")
    shared = {"snapshot_url": (tmp_path / "snapshots").as_uri(), "variables_key": "k" * 32}
    with ExitStack() as stack:
        agent = stack.enter_context(closing(AgentWorld(settings.model_copy(update=shared), tmp_path)))
        agent.start()
        world = Orders(agent.settings, NAME, tmp_path / "project")
        stack.callback(world.registry.close)
        world.deploy_with("amount > 0")
        world.command("start", NAME)
        world.order(0, 1)
        world.deploy_with("amount BETWEEN 1 AND 100")
        world.order(1, 2)
        world.order(5)
        shutil.rmtree(world.folder)
        yield world


@pytest.fixture
def ui(orders, tmp_path, monkeypatch):
    monkeypatch.delenv("ROLLFORWARD_CONFIG", raising=False)
    home = orders.settings.home
    server = dagster.Dagster(home / "dagster", home / "logs", home / "run")
    environment = {
        **stack_environment(orders.settings),
        "PYTHONPATH": str(ROOT),
        dagster.START_PAGE: DAGSTER_START_PAGE,
    }
    with ExitStack() as stack:
        stack.callback(server.stop)
        server.start(module=DAGSTER_MODULE, config=dagster_yaml(), env=environment)
        page = stack.enter_context(browser_page())
        yield Dagster(page, server.url, NAME)
        page.screenshot(path=tmp_path / "last-page.png")


def launch(ui, status):
    """Click Launch Run, and return the id of the run once it has ended with this status."""
    ui.page.get_by_role("button", name="Launch Run").click()
    ui.page.wait_for_url(re.compile("/runs/"))
    run = re.search("/runs/([0-9a-f-]+)", ui.page.url)[1]
    (ended,) = await_("the run's end", lambda: ui.runs(runIds=[run], statuses=["SUCCESS", "FAILURE"]), 600, every_s=2)
    assert status == ended["status"], ui.page.inner_text("body")
    return run


def test_a_bad_revision_is_undone_by_clicks(orders, ui, tmp_path):
    page, driver = ui.page, orders.registry.driver(NAME).pid
    assert [505, 510, 5, 5] == [total for _, total in sorted(orders.totals().items())]

    page.goto(
        ui.url + launchpad_link(REWIND_JOB, REWIND_OP, {"pipeline": NAME, "at": "2020-03-01 14:00", "confirm": NAME})
    )
    launch(ui, "FAILURE")
    page.get_by_text("no restore point that early").first.wait_for()
    ui.picture(tmp_path / "refusal.png", height=1000)

    def shows_link():
        # Dagster does not refresh a page that was opened before the asset's first materialization.
        ui.asset([NAME, "job"])
        return page.get_by_role("link", name="Undo revision 2").count()

    await_("the link", shows_link, 180)
    ui.picture(tmp_path / "job.png", height=1400)
    page.get_by_role("link", name="Undo revision 2").click()
    plan = ui.text_of_run(launch(ui, "SUCCESS"), "plan")
    # The source of docs/images/undo.png.
    plan.screenshot(path=tmp_path / "undo.png")
    page.screenshot(path=tmp_path / "preview.png")
    assert "gets the code of revision 1" in plan.inner_text()
    assert (2, driver) == (orders.registry.pipeline(NAME).revision, orders.registry.driver(NAME).pid)

    plan.get_by_role("link", name="Confirm the rewind").click()
    launch(ui, "SUCCESS")
    ui.picture(tmp_path / "done.png", height=1400)
    orders.order(5, 6)
    await_("the totals of a job without the bug", lambda: orders.expected == orders.totals(), every_s=1)
    assert (3, "main") == (orders.registry.driver(NAME).revision, orders.registry.driver(NAME).agent)
    assert [] == ui.runs(pipelineName="recover_pipeline")

    ui.asset([NAME, "job"])
    ui.await_metadata("running revision", 3)
    page.get_by_text("A rewind reaches back to").wait_for()
    assert 0 == page.get_by_role("link", name="Undo revision").count()
    ui.picture(tmp_path / "job-after.png", height=1400)
    page.goto(ui.url)
    page.get_by_text("can rewind").wait_for()
    ui.picture(tmp_path / "status-page.png", height=500)
