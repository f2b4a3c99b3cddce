"""The ten-second test: a browser shows five states of real pipelines, on a local stack with default settings.

The page that `up` prints must show each pipeline's state and lag without a click or a scroll, and one click must give
the cause in the first line. A screenshot of each step is left in the test's folder.
"""

import json
import os
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urljoin

import confluent_kafka as ck
import pytest
from playwright.sync_api import expect

from docs.tools.dagster_pages import browser_page
from tests.support.feed import create_topic
from tests.support.needs import require_program
from tests.support.ops.default_stack import commands_in

SQL = """
CREATE STREAM {name} (shop STRING, amount BIGINT) WITH (kafka_topic='{name}_in', value_format='json');
CREATE TABLE daily_{name} AS SELECT shop, SUM(amount) AS total FROM {name} WINDOW TUMBLING (SIZE 1 DAY) GROUP BY shop;
"""
SCRIPT = """
import json
from pyspark.sql import SparkSession, functions as F

def score(text):
    return str(json.loads(text)["price"] * 2)

kafka = {{"kafka.bootstrap.servers": "{kafka}"}}
spark = SparkSession.builder.getOrCreate()
records = spark.readStream.format("kafka").options(**kafka, subscribe="scores_in", startingOffsets="earliest").load()
scores = records.select(F.udf(score)(F.col("value").cast("string")).alias("value"))
scores.writeStream.format("kafka").queryName("scored").options(**kafka, topic="scores_out").start().awaitTermination()
"""
NAMES = ("orders", "payments", "scores")
SALE = json.dumps({"shop": "north", "amount": 5}).encode()
WAIT_MS = 90_000
# A laptop's window.
WINDOW = {"width": 1400, "height": 800}


class Stack:
    """The local stack with the pipelines `NAMES` running. The function in `scores` fails on every record."""

    def __init__(self, run, folder):
        self.run = run
        self.up = run("up")
        kafka = self.up["bootstrap_servers"]
        self._producer = ck.Producer({"bootstrap.servers": kafka})
        for name in NAMES:
            create_topic(kafka, f"{name}_in")
            self.send(name, *[SALE] * 20)
            file = folder / ("scores.py" if name == "scores" else f"{name}.sql")
            file.write_text(SCRIPT.format(kafka=kafka) if name == "scores" else SQL.format(name=name))
            # By default the script's start would fail. With this, its driver runs and retries.
            flags = ("--on-error", "dead-letter") if name == "scores" else ()
            run("deploy", file.name, "--pipeline", name, *flags)
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name: run("start", name), NAMES))

    def send(self, name, *values, age_s=0):
        for value in values:
            self._producer.produce(f"{name}_in", value, timestamp=int((time.time() - age_s) * 1000))
        assert 0 == self._producer.flush(60)

    def verdicts(self):
        return {each["pipeline"]: each["verdict"] for each in self.run("status")["pipelines"]}


@pytest.fixture
def stack(tmp_path):
    require_program("chromium")
    with commands_in(tmp_path) as run:
        yield Stack(run, tmp_path)


@pytest.fixture
def page(tmp_path):
    with browser_page() as page:
        page.set_viewport_size(WINDOW)
        yield page
        page.screenshot(path=tmp_path / "last-page.png")


def row(page, label):
    return page.locator("tr", has=page.get_by_role("cell", name=label, exact=True))


def entry(page, pipeline):
    return page.get_by_role("article", name=pipeline, exact=True)


def await_row(page, pipeline, pattern):
    """Wait until the overview shows this about a pipeline, and require that it needs no scrolling."""
    expect(entry(page, pipeline)).to_contain_text(re.compile(pattern), timeout=WAIT_MS)
    expect(entry(page, pipeline)).to_be_in_viewport(ratio=0.9)


def click_for_cause(page, pipeline, pattern, picture):
    """Click a pipeline's name, require the cause in the first row of the page that opens, and go back."""
    entry(page, pipeline).get_by_role("link").first.click()
    expect(row(page, "status")).to_contain_text(re.compile(pattern), timeout=WAIT_MS)
    assert page.locator("tbody tr").first.inner_text().startswith("status")
    expect(row(page, "status")).to_be_in_viewport(ratio=0.9)
    page.screenshot(path=picture)
    page.goto(urljoin(page.url, "/"))


def is_red(page, asset):
    """Whether the catalog draws the asset's status in red, and not in green."""
    # The link's nearest ancestor with a checkbox is its row.
    line = page.locator(f"a[href^='/assets/{asset}']").locator("xpath=ancestor::div[.//input][1]")
    colour = line.get_by_text("Materialized").evaluate("element => getComputedStyle(element).color")
    red, green, *_ = map(float, re.findall(r"[\d.]+", colour))
    return red > green


@pytest.mark.timeout(1200)
def test_five_states_show_without_a_click_and_their_causes_with_one(stack, page, tmp_path):
    url = stack.up["dagster_url"]
    page.goto(url)

    # Healthy, dead letters, and failing user code.
    stack.send("payments", b"not json", SALE)
    await_row(page, "payments", r"Running, with dead letters[\s\S]*caught up")
    await_row(page, "scores", r"Failing[\s\S]*\d+ (s|min) behind\s+20 records[\s\S]*KeyError: 'price'")
    await_row(page, "orders", r"Running\s[\s\S]*caught up")
    page.screenshot(path=tmp_path / "overview.png")
    click_for_cause(page, "scores", r"Failing\. In query .*KeyError: 'price'", tmp_path / "user-code.png")
    click_for_cause(page, "payments", r"dead letters\. 1 dead letter in the last 24 hours", tmp_path / "letters.png")
    verdicts = stack.verdicts()
    assert ["ok", "warning", "failing"] == [verdicts[name]["health"] for name in NAMES]
    assert "KeyError" in verdicts["scores"]["cause"] and "1 dead letter" in verdicts["payments"]["cause"]

    # Stopped.
    stack.run("stop", "payments")
    stack.send("payments", *[SALE] * 7, age_s=600)
    await_row(page, "payments", r"Stopped[\s\S]*1\d min behind\s+7 records")
    page.screenshot(path=tmp_path / "stopped-overview.png")
    click_for_cause(page, "payments", r"Stopped\. It was stopped", tmp_path / "stopped.png")

    # The colours in Dagster's catalog.
    page.set_viewport_size({**WINDOW, "height": 1900})
    page.goto(f"{url}/assets")
    colours = {key: is_red(page, key) for key in ("orders/job", "orders/dead_letters", "payments/job")}
    colours |= {key: is_red(page, key) for key in ("payments/dead_letters", "scores/job")}
    page.screenshot(path=tmp_path / "catalog.png")
    assert ["payments/job", "payments/dead_letters", "scores/job"] == [key for key, red in colours.items() if red]

    # Kafka down.
    page.set_viewport_size(WINDOW)
    page.goto(url)
    await_row(page, "orders", r"Running\s")
    [broker] = [each["pid"] for each in stack.up["components"] if each["name"] == "kafka"]
    os.kill(broker, signal.SIGKILL)
    await_row(page, "orders", r"Failing[\s\S]*lag unknown[\s\S]*Kafka does not answer\.")
    await_row(page, "payments", r"Stopped[\s\S]*lag unknown[\s\S]*Kafka does not answer\.")
    page.screenshot(path=tmp_path / "kafka-down-overview.png")
    click_for_cause(page, "orders", r"Failing\. Kafka does not answer\.", tmp_path / "kafka-down.png")
    assert stack.verdicts()["orders"]["cause"].startswith("Kafka does not answer.")

    # The stack stops its pipelines through Kafka.
    stack.run("up")
