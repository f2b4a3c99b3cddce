"""One installation, built from the production page, goes through every fault while flights keep arriving.

The tests share it, and run in order. Nobody starts or recovers the pipeline by hand, except to give it a new password.
"""

import os
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial

import psutil
import pytest

from ops.actions.access import accesses
from pipelines.config.spark_version import installed_spark
from tests.release.production.layout import Layout
from tests.support.guarded_broker import grant, revoke
from tests.support.needs import require_program
from tests.support.waiting import await_

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a tmpfs")]
RECOVERY = "rollforward_recover_pipeline"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    require_program("systemd-analyze")
    with ExitStack() as stack:
        site = Layout(tmp_path_factory.mktemp("site"), stack)
        site.build()
        await_healed(site)
        yield site


def wait(site, what, found, timeout_s=180):
    def seen():
        return f"{site.dagster.check()}\n{site.dagster.runs()}\n{site.run('rollforward status', check=False)}"

    return await_(what, found, timeout_s, tail=seen, every_s=2)


def await_healed(site, timeout_s=180):
    """Wait until the flights sent so far are counted, and Dagster is green."""
    sent = site.traffic.sent
    wait(site, "the results", lambda: site.traffic.counted() >= sent, timeout_s)
    wait(site, "a passed check", lambda: site.dagster.check()["success"])


def await_cause(site, words):
    """Wait until Dagster's check fails with these words."""

    def is_named():
        check = site.dagster.check()
        return not check["success"] and words.lower() in check["description"].lower()

    wait(site, f"a check that says {words!r}", is_named, 120)


def require_named_everywhere(site, words):
    await_cause(site, words)
    # Concurrently, because each waits for Kafka's timeouts.
    with ThreadPoolExecutor() as threads:
        for output in threads.map(partial(site.run, check=False), ("rollforward status", "rollforward doctor")):
            assert words.lower() in output.lower()


@contextmanager
def recovery_run(site, cause, record_property, timeout_s=180):
    """After the block, the pipeline must heal, and a successful run must show why. Its tags fill the given dict."""
    began, found = time.time(), {}

    def finished():
        runs = [run for run in site.dagster.runs() if run["jobName"] == RECOVERY and run["creationTime"] > began]
        return [run for run in runs if run["status"] == "SUCCESS" and cause in run.get("cause", "")]

    yield found
    found |= wait(site, f"a recovery run for {cause!r}", finished, timeout_s)[0]
    await_healed(site)
    assert float(found["gap_s"]) > 0
    record_property("gap_s", float(found["gap_s"]))


def test_the_installation_is_healthy_on_the_tested_spark(site):
    assert any(site.root.glob(f"opt/rollforward/lib/*/site-packages/pyspark-{installed_spark()}.dist-info"))
    assert "rollforward up" not in site.run("rollforward status")
    wait(site, "a scrape of the driver, the agent and the API", lambda: site.prometheus.value_of("up") == 3)


def test_a_restarted_agent_starts_its_pipeline(site, record_property):
    with recovery_run(site, "was restarted", record_property) as run:
        site.run("systemctl restart rollforward-agent")
    assert "local state" == run["plan"]


def test_a_hung_driver_is_replaced_and_its_lost_state_restored(site, record_property):
    with recovery_run(site, "heartbeat", record_property) as run:
        os.kill(site.status()["pid"], signal.SIGSTOP)
        shutil.rmtree(site.home / "state" / "planes")
    assert "snapshot" in run["plan"] or "changelog replay" in run["plan"]


def test_a_full_disk_heals_when_it_has_room(site, record_property):
    driver = site.status()["pid"]
    with recovery_run(site, "disk is full", record_property), site.disk.full() as fill:

        def has_ended():
            fill()
            return not psutil.pid_exists(driver)

        wait(site, "the end of the driver", has_ended, 120)
        await_cause(site, "disk is full")


def test_results_keep_coming_without_the_database_and_s3(site):
    with ExitStack() as outage:
        for server in (site.database, site.s3):
            server.stop()
            outage.callback(server.start)
        await_cause(site, "database")
        sent = site.traffic.sent
        wait(site, "results during the outage", lambda: site.traffic.counted() > sent)
    await_healed(site)


def test_a_quota_slows_a_backlog_without_a_restart(site, record_property):
    driver, began = site.status()["pid"], time.monotonic()
    site.kafka.configure_user("--add-config", "producer_byte_rate=204800")
    try:
        site.traffic.send(200_000)
        require_named_everywhere(site, "Kafka is throttling")
        sent = site.traffic.sent
        wait(site, "the backlog's results", lambda: site.traffic.counted() >= sent, 420)
        record_property("backlog_s", time.monotonic() - began)
    finally:
        site.kafka.configure_user("--delete-config", "producer_byte_rate")
    await_healed(site)
    assert driver == site.status()["pid"]


def test_an_alert_recovers_a_job_whose_own_code_hangs(site, record_property):
    with recovery_run(site, "RollforwardCommitStalled", record_property, 360) as run:
        site.hang_file.touch()
        await_cause(site, "no recent batch")
    assert "RollforwardCommitStalled" == run["alertname"]


def test_the_printed_acls_and_the_s3_policy_suffice(site):
    for command in ("snapshot planes", "verify planes --snapshot --full", "snapshots gc planes"):
        site.run(f"rollforward {command}")
    assert [] == site.kafka.denials()[:5]


def test_a_withdrawn_acl_is_named(site):
    (results,) = [each for each in accesses("default", ["planes"], [], ["miles"]) if each.name == "miles"]
    revoke(site.kafka.admin, results)
    try:
        require_named_everywhere(site, "Kafka authorization failed")
        assert site.kafka.denials()
    finally:
        grant(site.kafka.admin, [results])
    await_healed(site)


def test_a_stopped_broker_and_a_wrong_certificate_are_two_causes(site):
    site.kafka.stop()
    try:
        require_named_everywhere(site, "Kafka does not answer")
        site.kafka.start(certificate="unknown")
        require_named_everywhere(site, "Kafka TLS handshake failed")
    finally:
        site.kafka.start()
    await_healed(site)


def test_a_new_password_is_named_and_rotated_as_the_page_says(site):
    password = site.secrets["<kafka-password>"][::-1]
    site.kafka.set_password(password)
    try:
        require_named_everywhere(site, "Kafka authentication failed")
    finally:
        site.change_secret("<kafka-password>", password)
        with_only_the_shell_changed = site.run("rollforward doctor", check=False)
        site.follow("Rotate a secret")
    assert "kafka authentication failed" in with_only_the_shell_changed.lower()
    await_healed(site)


def test_the_totals_are_exact_and_no_log_has_a_secret(site):
    site.traffic.end()
    await_healed(site)
    expected, found = site.traffic.expected(), site.traffic.totals
    assert [] == [key for key in expected | found if expected.get(key) != found.get(key)][:5]
    assert [] == site.traffic.repeats[:5]
    wait(site, "a healthy status", lambda: site.status()["verdict"]["health"] == "ok")
    for log in site.logs():
        text = log.read_text(errors="replace")
        assert [] == [name for name, secret in site.secrets.items() if secret in text], log
