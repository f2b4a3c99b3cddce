"""The status page: its charts, its text, its failures and who may read it."""

import os
import re
import socket
import threading
import time
from html.parser import HTMLParser

import psutil
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from ops.dagster.deployed import deployed
from ops.drivers.restarts import Restarts
from ops.machine.environment import settings_now
from ops.observability import background
from ops.observability.lag import PipelineLag, QueryLag
from ops.observability.states import Health
from ops.observability.verdict import Verdict
from ops.routes.page_routes import page_routes
from ops.status_page import history, page
from ops.status_page.causes import short_cause
from ops.status_page.charts import chart
from ops.status_page.history import History, Window, read_histories, read_window
from ops.status_page.rows import PipelineRow
from pipelines.config.api_token import READ_TOKEN_VARIABLE
from pipelines.metastore.api import create_app, protect
from pipelines.metastore.deploy import deployed_stages
from statestore.errors import Unavailable
from statestore.snapshots.layout import layout_of
from tests.support.batches import batch_row
from tests.support.ops.dagster_world import world

__all__ = ["world"]
HOSTILE = """"'><script>alert(1)</script><img src=x onerror=alert(2)>{{ 7*7 }}"""
API_TOKEN, READ_TOKEN = "a-token-for-tests-only", "the:read-only-token"


class Parsed(HTMLParser):
    """A page as a browser reads it: its elements with their attributes, and its text outside the style sheet and the script."""

    def __init__(self, response):
        super().__init__()
        self.elements, self._texts = [], []
        self.feed(response.body.decode())
        self.text = " ".join("".join(self._texts).split())

    def handle_starttag(self, tag, attrs):
        self.elements.append((tag, dict(attrs)))

    def handle_data(self, data):
        if self.cdata_elem not in ("style", "script"):
            self._texts.append(data)

    def values(self, tag, attribute):
        return [attributes[attribute] for name, attributes in self.elements if name == tag and attribute in attributes]


def shown(status_page=None):
    status_page = status_page or page.StatusPage(settings_now)
    return Parsed(status_page.response(shows_errors=True, dagster_url=""))


def report(world, at, *, pipeline="sales", query="cities", **metrics):
    world.registry.add_batch(batch_row(pipeline, query, 0, finished_at=at, **metrics))


def history_of(world, window, name="sales"):
    with world.registry.engine.connect() as connection:
        return read_histories(connection, world.registry.pipelines(), window)[name]


@pytest.fixture
def hour():
    return Window(float(int(time.time()) + 1), 60)


def test_a_line_ends_at_a_gap_and_zero_is_no_gap():
    drawn = chart([10, None, None, 0, 5])
    assert ["0.0,16.0 10.0,16.0 20.0,16.0", "60.0,97.0 70.0,97.0 90.0,56.5 100.0,56.5"] == drawn.line.split("M")[1:]
    assert [(20, 60)] == drawn.gaps


def test_the_time_before_the_deploy_is_no_gap():
    assert [(70, 75)] == chart([None, None, None, 1], begins=0.7).gaps
    assert [] == chart([None, None, None, 1], begins=0.8).gaps


def test_the_current_lag_sets_the_scale_even_without_reports():
    drawn = chart([None, None], now=500)
    assert ("", [(0, 100)], 500, 16) == (drawn.line, drawn.gaps, drawn.peak, drawn.now)


def test_buckets_sum_the_queries_and_keep_the_lag_of_a_silent_one(world, hour):
    world.deploy("sales")
    report(world, hour.start - 1, records=10**6, lag=10**6)
    report(world, hour.start + 10, records=60, lag=900)
    report(world, hour.start + 50, records=60, lag=40)
    report(world, hour.start + 20, query="other", records=600, lag=2)
    report(world, hour.end - 5, query="other", records=300, lag=3)
    report(world, hour.end + 500, records=10**6)
    found = history_of(world, hour)
    assert [12, *[None] * 58, 5] == found.rates
    assert [902, *[None] * 58, 43] == found.lags
    assert 10 == found.rate


def test_a_long_batch_is_a_gap_and_no_spike(world, hour):
    world.deploy("sales")
    report(world, hour.end - 40, records=3_000, seconds=300)
    assert [None, 10] == history_of(world, hour).rates[-2:]


def test_a_dropped_pipeline_of_the_same_name_leaves_no_history(world, hour):
    world.registry.add_batch(batch_row("sales", "cities", 0, records=60, finished_at=hour.end - 5), deployed_at=1.0)
    world.deploy("sales")
    assert History() == history_of(world, hour)


def test_the_window_covers_only_the_time_for_which_reports_are_kept(world, hour, monkeypatch):
    def window():
        with world.registry.engine.connect() as connection:
            found = read_window(connection, hour.end)
        return found.minutes, found.is_pruned

    world.deploy("sales")
    assert (3, False) == window()
    for age_s in (7_200, 750, 500, 10):
        report(world, hour.end - age_s, records=60)
    assert (60, False) == window()
    monkeypatch.setattr(history, "ROWS_KEPT", 2)
    assert (8, True) == window()
    assert 2 == sum(rate is not None for rate in history_of(world, hour).rates)
    assert "the last 8 min, because only the newest" in shown().text


def test_a_recovery_of_several_tasks_is_one_mark_on_each_chart_and_a_first_start_is_none(world, monkeypatch):
    world.deploy("sales")
    now = time.time()
    report(world, now - 7_200)
    for age_s, batch, seconds in ((4_000, 3, 1), (2_700, -1, 1), (930, 7, 2.5), (930, 7, 0.5)):
        with monkeypatch.context() as patch:
            patch.setattr(time, "time", lambda age_s=age_s: now - age_s)
            world.registry.add_recovery("sales", "start", {"batch": batch, "seconds": seconds})
    monkeypatch.setattr(time, "time", lambda: now)
    found = shown()
    assert ["74.2%", "74.2%"] == found.values("line", "x1")[:-1], "the last line is the legend's"
    assert 2 == found.text.count("Tasks recovered in 2.5 s at ")


def test_a_planned_start_is_marked_only_if_it_had_to_restore_a_store(world):
    world.deploy("sales")
    for way, marks in (("nothing", 0), ("snapshot", 1)):
        world.registry.add_recovery("sales", "planned start", {"batch": 3, "seconds": 1, "way": way})
        assert marks == len(history_of(world, Window(time.time(), 5), "sales").recoveries)


def test_a_pipeline_without_tasks_has_its_restarts_marked(world):
    world.log.define("script", desired="running")
    restarts = Restarts(world.registry.engine)
    restarts.end(world.claim_restart("script", "driver 7 died"), "no Java was found")
    assert [] == history_of(world, Window(time.time(), 5), "script").recoveries
    restarts.end(world.claim_restart("script", "driver 7 died"))
    assert ["Driver restarted"] == [text for _, text in history_of(world, Window(time.time(), 5), "script").recoveries]


def test_the_most_urgent_come_first_and_a_stall_is_not_healthy(world, monkeypatch):
    lags = dict.fromkeys(("busy", "dead", "idle", "new"), PipelineLag(offsets=0, seconds=0))
    lags["stalled"] = PipelineLag(offsets=1_200, seconds=130, queries=(QueryLag(query="cities", seconds=130),))
    monkeypatch.setattr("ops.observability.verdict.measure_lags", lambda *_: lags)
    for name in lags:
        world.deploy(name)
    for name, age_s, keys in (("busy", 1, 12_345), ("idle", 130, 1), ("stalled", 130, 0)):
        report(world, time.time() - age_s, pipeline=name, records=900, state_bytes=2_500_000, state_keys=keys)
        world.driver_row(name, psutil.Process(), age_s=600)
    world.dead_driver("dead")
    found = shown()
    assert ["dead", "stalled", "new", "busy", "idle"] == found.values("article", "aria-label")
    assert ["failing stalled", "warning stalled", "stopped", "ok", "ok"] == found.values("article", "class")
    assert "1 failing 1 with a warning 1 stopped 2 healthy" in found.text
    assert re.search(r"stalled Running, no recent batch no batch for 2 min .*?2 min behind 1.2k records", found.text)
    assert re.search(r"busy Running 30 records/s .*?caught up 2.5 MB 12.3k keys", found.text)
    assert "2.5 MB 1 key " in found.text


@pytest.mark.parametrize("table", ["cities", "job"])
def test_a_name_links_to_the_job_asset(world, table):
    world.deploy("sales", table=table)
    key = deployed(world.registry.pipeline("sales")).outline.keys.job
    assert f"/assets/{key.to_user_string()}" in shown().values("a", "href")


def test_a_corrupt_definition_affects_only_its_own_row(world):
    for name in ("a", "b", "c"):
        world.deploy(name)
    world.spoil("b", "not json")
    world.spoil("c", '[{"plan": 7}]')
    found = shown()
    assert {"a", "b", "c"} == set(found.values("article", "aria-label"))
    assert ["/assets/a/job"] == [link for link in found.values("a", "href") if "/job" in link]


def test_names_and_errors_stay_text(hour):
    def rendered(text):
        verdict = Verdict(text, "failed", Health.FAILING, "Failing", f"{text} `{text}`", PipelineLag(), None)
        row = PipelineRow(verdict, hour, History(), [], job=f"{text}/job")
        return Parsed(page.render(hour, [row], shows_errors=True, dagster_url=f"http://{text}"))

    plain, hostile = rendered("plain"), rendered(HOSTILE)
    assert [(tag, list(each)) for tag, each in plain.elements] == [(tag, list(each)) for tag, each in hostile.elements]
    assert 3 == hostile.text.count(HOSTILE)
    assert [HOSTILE] == hostile.values("article", "aria-label")


def test_a_cause_is_one_short_line_without_fields_and_hint():
    def shortened(cause):
        return short_cause(Verdict("p", "running", Health.FAILING, "Failing", cause, PipelineLag(), None))

    error = "Code failed: KeyError: 'a' (traceback: job.py:6) because=`no witness`; hint: repair it"
    assert "Code failed: KeyError: 'a' (traceback: job.py:6)" == shortened(error)
    quoting = "The sink failed batch=`3` cause=`Error: `amount` is unknown. Try `total`?`"
    assert "The sink failed: Error: `amount` is unknown. Try `total`?" == shortened(quoting)
    assert "\\u202e\\ud800" == shortened("\u202e\ud800")
    assert "x" * 400 + "…" == shortened("x" * 100_000)


@pytest.mark.parametrize(
    ("number", "text"), [(0, "0"), (0.033, "0.03"), (87.26, "87.3"), (999.7, "1k"), (12_345, "12.3k"), (4e6, "4M")]
)
def test_numbers_are_compact(number, text):
    assert text == page.compact(number)


def test_the_snapshot_is_the_newest_of_any_task(world, monkeypatch):
    monkeypatch.setattr(background, "_WAIT_S", None)
    world.deploy("sales")
    assert "none none" in shown().text
    [stage] = deployed_stages(world.registry.pipeline("sales"))
    for spec, age_s in zip(stage.task_specs(world.home), (4_000, 200), strict=False):
        manifest = world.home / "snapshots" / layout_of(spec, stage.batches_topic_id).manifest(7)
        manifest.parent.mkdir(parents=True)
        manifest.touch()
        os.utime(manifest, (time.time() - age_s,) * 2)
    assert "none 3 min ago" in shown().text
    monkeypatch.setenv("ROLLFORWARD_SNAPSHOT_URL", "off")
    assert "none off" in shown().text


def test_storage_that_hangs_is_listed_once_and_does_not_block_the_page(world, monkeypatch):
    released, listings = threading.Event(), []

    def hang(_, prefix):
        listings.append(prefix)
        released.wait()
        raise Unavailable("no answer")

    monkeypatch.setattr("statestore.objects.local.LocalObjects.list", hang)
    monkeypatch.setattr(background, "_WAIT_S", 0)
    monkeypatch.setattr(page, "REUSE_S", 0)
    world.deploy("sales")
    status_page = page.StatusPage(settings_now)
    try:
        assert all("none loading" in shown(status_page).text for _ in range(2))
    finally:
        released.set()
    for thread in threading.enumerate():
        if thread.name == "snapshot-times":
            thread.join()
    assert "none unknown" in shown(status_page).text and 1 == len(listings)


def test_requests_share_one_reading(world, monkeypatch):
    monkeypatch.setattr(page, "REUSE_S", 3_600)
    status_page = page.StatusPage(settings_now)
    assert "No pipeline is deployed" in shown(status_page).text
    world.deploy("sales")
    assert "No pipeline is deployed" in shown(status_page).text
    monkeypatch.setattr(page, "REUSE_S", 0)
    assert ["sales"] == shown(status_page).values("article", "aria-label")


def test_an_outage_of_the_database_is_one_line_without_its_address(world, tmp_path, monkeypatch):
    # A socket in an empty folder.
    monkeypatch.setenv("ROLLFORWARD_METASTORE_URL", f"postgresql+psycopg2://me:hunter2@localhost/db?host={tmp_path}")
    response = page.StatusPage(settings_now).response(shows_errors=True, dagster_url="")
    found = Parsed(response)
    assert 503 == response.status_code and "refresh" in found.values("meta", "http-equiv")
    assert found.text.endswith("UTC The metastore's database is unavailable, so the state of the pipelines is unknown.")


def test_an_unexpected_exception_is_not_shown():
    def fail():
        raise ValueError("hunter2")

    text = shown(page.StatusPage(fail)).text
    assert "could not be read" in text and "hunter2" not in text and "No pipeline" not in text


def test_dagsters_page_says_that_its_daemon_is_down(world):
    assert "Dagster's daemon is not running" in Parsed(page.in_dagster()).text


@pytest.fixture
def client(world, monkeypatch):
    """A server that does not follow the command log, with a pipeline whose error quotes a record."""
    world.deploy("sales")
    world.dead_driver("sales", state="failed", error="cannot parse card-4111")
    monkeypatch.setenv(READ_TOKEN_VARIABLE, READ_TOKEN)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        settings = settings_now(bootstrap_servers=f"127.0.0.1:{silent.getsockname()[1]}")
        app = create_app(settings, API_TOKEN, page_routes(settings_now(), "https://dagster.example.com/"))
        yield TestClient(app)
        app.state.service.metastore.close()


@pytest.mark.parametrize("header", ["", "Basic", "Basic ?", "Basic YQ", "Basic Og==", b"Basic \xe4", "Bearer wrong"])
def test_without_a_token_the_page_asks_for_a_login_and_shows_nothing(client, header):
    answer = client.get("/", headers={"Authorization": header})
    assert 401 == answer.status_code and answer.headers["WWW-Authenticate"].startswith("Basic ")
    assert "sales" not in answer.text


def test_only_the_api_token_sees_errors(client):
    full, read_only = (client.get("/", auth=("anyone", token)) for token in (API_TOKEN, READ_TOKEN))
    assert "card-4111" in full.text
    assert "card-4111" not in read_only.text and "It has no working driver." in read_only.text
    assert 'href="https://dagster.example.com/assets/sales/job?view=events"' in read_only.text
    assert "pipelines may be missing" in read_only.text
    assert "default-src 'none'" in read_only.headers["Content-Security-Policy"]


@pytest.mark.parametrize("token", [API_TOKEN, READ_TOKEN])
def test_a_browsers_login_opens_nothing_but_the_page(client, token):
    for method, path in (("POST", "/"), ("GET", "/status"), ("GET", "/pipelines"), ("POST", "/checkpoint")):
        answer = client.request(method, path, auth=("anyone", token))
        assert (401, "Bearer") == (answer.status_code, answer.headers["WWW-Authenticate"])
    assert 401 == client.get("/", auth=(token, "")).status_code
    assert 401 == client.get("/", params={"token": token}).status_code
    without_page = FastAPI()
    protect(without_page, API_TOKEN)
    assert 401 == TestClient(without_page).get("/", auth=("anyone", token)).status_code
