"""A browser follows the README's chain from an empty start, on a local stack with default settings.

A screenshot of each step is left in the test's folder.
"""

import json
import re
import shutil
import subprocess

import pytest
from playwright.sync_api import expect

from docs.tools.dagster_pages import Dagster, browser_page
from infra.stack import Stack
from tests import ROOT
from tests.journeys.topics import send
from tests.journeys.user import edit
from tests.nightly.ops.test_dagster_states import entry
from tests.nightly.ops.test_undo_browser import launch
from tests.support.feed import create_topic
from tests.support.needs import require_program
from tests.support.ops.default_stack import commands_in
from tests.support.waiting import await_

LAYERS = ("bronze", "silver", "gold")
WAIT_S = 240
FILTER = '.where("cents > 0")'


class Lakehouse:
    """The three pipelines, deployed from a git checkout."""

    def __init__(self, run, folder):
        self.run, self.folder, self._count = run, folder, 0
        self.up = run("up")
        create_topic(self.up["bootstrap_servers"], "shop-orders", 1)
        for words in (
            "init",
            "remote add origin https://ci:s3cret@git.example.com/shop.git",
            "add *.py",
            "commit -m a",
        ):
            git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.com", *words.split()]
            subprocess.run(git, cwd=folder, check=True, capture_output=True)
        broker = ("--env", f"BROKER={self.up['bootstrap_servers']}")
        for layer, options in zip(LAYERS, (broker, (), ("--writes", "revenue=lake/gold")), strict=True):
            run("deploy", f"{layer}.py", "-p", layer, *options)
        for layer in LAYERS:
            run("start", layer)

    def order(self, *shops):
        for shop in shops:
            self._count += 1
            order = {"order_id": f"order-{self._count}", "shop": shop, "cents": 100}
            send(self.up["bootstrap_servers"], "shop-orders", order, key="order_id")

    def replace_silver(self, code):
        edit(self.folder / "silver.py", FILTER, code)
        self.run("deploy", "silver.py", "-p", "silver", "--replace")
        edit(self.folder / "silver.py", code, FILTER)


@pytest.fixture
def lake(tmp_path):
    require_program("chromium")
    require_program("prometheus")
    folder = shutil.copytree(ROOT / "docs" / "examples" / "lakehouse", tmp_path / "shop")
    with commands_in(folder) as run:
        yield Lakehouse(run, folder)


@pytest.fixture
def ui(lake, tmp_path):
    with browser_page() as page:
        yield Dagster(page, Stack(lake.folder / "home").status().dagster_url, "gold")
        page.screenshot(path=tmp_path / "last-page.png")


def shows(ui, pipeline, pattern):
    """Wait until the status page shows this."""
    if ui.page.url.rstrip("/") != ui.url:
        ui.page.goto(ui.url)
    expect(entry(ui.page, pipeline)).to_contain_text(re.compile(pattern), timeout=WAIT_S * 1000)


def has_check(ui, asset, name, text):
    """Wait until the asset's page of checks shows this."""

    def is_shown():
        ui.page.goto(f"{ui.url}/assets/{asset}?view=checks&checkDetail={name}")
        ui.page.get_by_text("Latest execution").first.wait_for()
        ui.page.wait_for_timeout(3000)
        return text in ui.page.inner_text("body")

    await_(f"{text} in the check {name}", is_shown, 90, every_s=5)


@pytest.mark.timeout(2400)
def test_the_pages_say_whether_gold_is_current(lake, ui, tmp_path):
    page = ui.page
    lake.order("north", "north", "south")
    shows(ui, "gold", r"Running[\s\S]*caught up[\s\S]*Reads\s+silver from silver\s+Writes\s+gold\s+\(2 rows")
    shows(ui, "silver", r"silver\s+\(3 rows")
    commit = entry(page, "gold").get_by_role("link", name=re.compile("^commit [0-9a-f]{7}$"))
    assert commit.get_attribute("href").startswith("https://git.example.com/shop/commit/")

    # The focus outlasts a refresh.
    commit.focus()
    updated = page.locator(".updated").inner_text()
    expect(page.locator(".updated")).not_to_have_text(updated, timeout=60_000)
    expect(commit).to_be_focused()
    page.screenshot(path=tmp_path / "healthy.png")

    lake.run("stop", "silver")
    lake.order("north")
    shows(ui, "gold", r"Running, behind silver[\s\S]*behind, at silver.orders[\s\S]*which is stopped")
    page.screenshot(path=tmp_path / "stopped.png")
    page.set_viewport_size({"width": 390, "height": 1200})
    page.screenshot(path=tmp_path / "phone.png")
    page.set_viewport_size({"width": 1400, "height": 1000})
    (table,) = ("/".join(each["assetKey"]["path"]) for each in ui.nodes if len(each["assetKey"]["path"]) == 3)
    has_check(ui, table, "fresh", "Input waits at silver.orders, which is stopped.")
    page.screenshot(path=tmp_path / "check.png")
    ui.asset(["gold", "revenue"], "Row count")
    page.screenshot(path=tmp_path / "revenue.png")

    # A wrong revision is undone by clicks.
    lake.replace_silver(f'{FILTER}.selectExpr("order_id", "shop", "cents * 100 AS cents")')
    lake.run("start", "silver")
    shows(ui, "silver", r"silver\s+\(4 rows[\s\S]*with modified files")
    shows(ui, "gold", r"Running\s[\s\S]*caught up")
    ui.asset(["silver", "job"])
    assert 0 == page.get_by_role("link", name=re.compile("^(Verify|Snapshot|Preview)$")).count()
    page.get_by_role("link", name="Undo revision 2").click()
    preview = launch(ui, "SUCCESS")
    assert [preview] == [
        each["runId"] for each in ui.runs(tags=[{"key": "rollforward/preview", "value": "changes nothing"}])
    ]
    page.goto(f"{ui.url}/runs")
    ui.picture(tmp_path / "runs.png", height=1000)
    plan = ui.text_of_run(preview, "plan")
    page.screenshot(path=tmp_path / "plan.png")
    for text in ("removed (1 so far)", "(it loses 2, and gets back 2 earlier ones)", "The code in git: revision 2"):
        expect(plan).to_contain_text(text)
    page.goto(ui.url + plan.get_by_role("link", name="Confirm the rewind").get_attribute("href"))
    page.get_by_role("button", name="Launch Run").click()
    page.wait_for_url(re.compile("/runs/"))
    run = re.search("/runs/([0-9a-f-]+)", page.url)[1]
    shows(ui, "silver", r"Undoing[\s\S]*step 1 of 6")
    assert f"/runs/{run}" == entry(page, "silver").get_by_role("link", name="The run of the undo").get_attribute("href")
    shows(ui, "gold", r"Undoing[\s\S]*step [2-5] of 6")
    page.screenshot(path=tmp_path / "undoing.png")
    await_("the undo's end", lambda: ui.runs(runIds=[run], statuses=["SUCCESS"]), 2 * WAIT_S, every_s=3)

    # A failing revision pages once, at its source.
    lake.replace_silver('.where("CAST(order_id AS INT) > 0")')
    lake.order("south")
    shows(
        ui, "silver", r"Failing[\s\S]*CAST\(order_id AS INT\)[\s\S]*correct the expression[\s\S]*Revert to revision 3"
    )
    shows(ui, "gold", r"Running, behind silver[\s\S]*which is failing")
    page.screenshot(path=tmp_path / "failing.png")

    def alerts():
        address = Stack(lake.folder / "home").status().prometheus_url
        found = json.loads(page.request.get(f"{address}/api/v1/alerts").text())["data"]["alerts"]
        return [
            (each["labels"]["alertname"], each["labels"]["pipeline"]) for each in found if each["state"] == "firing"
        ]

    firing = await_("an alert", alerts, WAIT_S, every_s=2)
    assert ["silver"] == [pipeline for _, pipeline in firing], firing
    page.goto(f"{ui.url}/assets/silver/job?view=events")
    ui.picture(tmp_path / "events.png", height=1000)
