"""Each reason why Kafka cannot be used is named in errors, `status`, `doctor` and the logs."""

import json
import socket
import ssl
import subprocess
import sys
import threading
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from urllib.request import Request, urlopen

import pytest
from confluent_kafka.admin import AdminClient, NewTopic
from typer.testing import CliRunner

from infra import ports
from ops.actions.access import Access
from ops.cli.main import app
from ops.dagster.status import running_check
from ops.machine.environment import driver_environment
from ops.observability.verdict import verdicts
from pipelines.config.api_token import api_token
from pipelines.metastore.registry import Registry
from statestore.config import KafkaConfig
from statestore.errors import RollforwardError, fault_of
from statestore.kafka.connection import diagnose, unavailable
from statestore.kafka.producer import TransactionalProducer
from tests.support.certificates import secrets
from tests.support.feed import SQL, Feed, differences
from tests.support.guarded_broker import ADMIN, CANARY, OURS, denials, grant, revoke, set_password
from tests.support.pipeline import settings_for
from tests.support.waiting import await_

JOB = """
import os
from pyspark.sql import SparkSession

spark = SparkSession.builder.config("spark.sql.shuffle.partitions", "1").getOrCreate()
kafka = {{
    "kafka.bootstrap.servers": "{servers}",
    "kafka.security.protocol": "SASL_PLAINTEXT",
    "kafka.sasl.mechanism": "SCRAM-SHA-256",
    "kafka.sasl.jaas.config": os.environ["JAAS_SECRET"],
}}
records = spark.readStream.format("kafka").load(**kafka, subscribe="{name}", startingOffsets="earliest")
counts = records.groupBy("partition").count().selectExpr("string(partition) AS key", "string(count) AS value")
counts.writeStream.queryName("counts").format("kafka").outputMode("update").start(**kafka, topic="{name}-out")
# A calendar interval cannot pass through Arrow, so Spark runs this query.
months = records.select("partition").dropDuplicates().selectExpr("make_interval(0, partition) AS value")
months.writeStream.queryName("on_spark").format("noop").start()
spark.streams.awaitAnyTermination()
"""


class Site:
    """An installation with its own SCRAM user. The user, the source topic and the pipeline share one name."""

    def __init__(self, folder, servers, name):
        self.name, self.folder = name, folder
        self.admin = AdminClient({"bootstrap.servers": servers, **ADMIN})
        self.admin.create_topics([NewTopic(name, 4, 1)])[name].result()
        self.feed = Feed(servers, name, seed=1, client=ADMIN)
        options = {"spark_start": "when-needed", "request_timeout_s": 10, "check_dead_letters_max": 10_000}
        self.settings = settings_for(folder / "home", servers, tasks=1, store_servers=1, **options)
        self.rotate(CANARY)
        self.accesses = []

    def rotate(self, password):
        self.settings = self.settings.model_copy(update={"kafka": set_password(self.admin, self.name, password)})
        await_("the new password", lambda: diagnose(self.settings.kafka_config()) is None)

    def cli(self, *words):
        return json.loads(CliRunner().invoke(app, [*words, "--json"], catch_exceptions=False).stdout)

    def deploy(self, file="job.sql", text=SQL):
        grant(self.admin, self.accesses, self.name)
        path = self.folder / "project" / file
        path.parent.mkdir()
        path.write_text(text.format(topic=self.name, name=self.name, servers=self.settings.bootstrap_servers))
        assert "error" not in self.cli("deploy", str(path), "--pipeline", self.name)

    def errors(self):
        return [each for each in self.cli("doctor")["findings"] if each["level"] == "error"]

    def verdict(self):
        with closing(Registry(self.settings.metastore)) as registry:
            return verdicts(self.settings, registry)[self.name]

    def await_verdict(self, what, holds):
        return await_(what, lambda: holds(now := self.verdict()) and now, tail=lambda: str(self.verdict()), every_s=0.5)

    def catch_up(self):
        self.feed.send(100)
        self.await_verdict("health", lambda now: (now.health, now.lag.offsets) == ("ok", 0))

    def access(self, resource, name, operation):
        [found] = [each for each in self.accesses if (each.resource, each.name) == (resource, name)]
        return replace(found, operations=(operation,))

    @contextmanager
    def running(self, *words):
        command = [sys.executable, "-m", "ops.cli.main", *words]
        with subprocess.Popen(command, env=driver_environment(self.settings)) as process:
            try:
                yield
            finally:
                process.terminate()

    @contextmanager
    def agent(self):
        self.settings = self.settings.model_copy(update={"agent": "main"})
        with self.running("agent", "--stop-drivers"):
            await_("the agent", lambda: not self.cli("status")["agent"]["problem"], every_s=0.5)
            yield


def page(request):
    with suppress(OSError), urlopen(request) as answer:
        return answer.read().decode()


@pytest.fixture
def site(tmp_path, guarded, unique, monkeypatch):
    made = Site(tmp_path, guarded, unique)
    monkeypatch.setattr("ops.machine.environment.settings_now", lambda: made.settings)
    made.accesses = [Access(**each) for each in made.cli("acls", unique, "--source", unique)]
    return made


@pytest.mark.parametrize(
    ("client", "fault", "words"),
    [
        ({**OURS, "sasl.username": "nobody"}, "authentication", "SASL authentication error"),
        ({**OURS, "sasl.mechanism": "SCRAM-SHA-512"}, "authentication", "Unsupported SASL mechanism"),
        ({}, "authentication", "without SASL"),
        ({**OURS, "security.protocol": "SASL_SSL"}, "tls", "kafka TLS handshake failed"),
        (OURS, "unreachable", "time-out"),
    ],
)
def test_a_timeout_is_traced_to_its_fault_even_if_another_broker_is_down(guarded, client, fault, words):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        error = unavailable("read", "time-out", KafkaConfig(f"127.0.0.1:{closed.getsockname()[1]},{guarded}", client))
    assert fault == fault_of(error) and words in str(error) and CANARY not in str(error), error


def test_a_write_to_a_topic_without_any_acl_is_a_fault_of_authorization(site):
    grant(site.admin, site.accesses, site.name)
    with closing(TransactionalProducer(site.settings.kafka_config(), f"{site.name}-writer")) as producer:
        producer.init()
        producer.begin()
        producer.produce("forbidden", key=None, value=b"v")
        producer.flush()
        with pytest.raises(RollforwardError, match="forbidden") as raised:
            producer.commit()
    assert "authorization" == fault_of(raised.value)


def test_a_closed_port_is_unreachable_and_an_unknown_certificate_is_a_fault_of_tls(tmp_path):
    secrets(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "certificate.pem", tmp_path / "key.pem")

    def shake_hands():
        with suppress(OSError):
            context.wrap_socket(server.accept()[0], server_side=True).close()

    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        config = KafkaConfig(f"127.0.0.1:{server.getsockname()[1]}", {"security.protocol": "SSL"})
        fault, text = diagnose(config)
        assert "unreachable" == fault and "Connection refused" in text
        server.listen()
        # A busy broker answers late.
        threading.Timer(3, shake_hands).start()
        fault, text = diagnose(config)
        assert "tls" == fault and "certificate verify failed" in text


@pytest.mark.prerelease
def test_doctor_names_each_missing_permission(site, broker_folder):
    assert [] == denials(broker_folder, site.name), "`acls` needs no permission"
    [error] = site.errors()
    assert "authorization" == error["fault"] and "rollforward acls" in error["fix"]
    site.deploy()
    for access in (
        site.access("topic", f"{site.name}-", "Write"),
        site.access("group", f"{site.name}-", "Read"),
        site.access("transactional-id", f"{site.name}-", "Write"),
    ):
        await_("no error", lambda: not site.errors(), 30)
        revoke(site.admin, access, site.name)
        [error] = await_(f"an error for {access}", site.errors, 30)
        assert "authorization" == error["fault"] and "rollforward acls" in error["fix"]
        grant(site.admin, [access], site.name)


@pytest.mark.full
def test_doctor_finds_that_only_the_agent_has_an_old_password(site):
    site.deploy()
    with site.agent():
        assert ["ok"] == [each["level"] for each in site.cli("doctor")["findings"] if each["agent"] == "main"]
        site.rotate("another")
        [error] = site.errors()
    assert ("main", "authentication") == (error["agent"], error["fault"])
    assert "SASL authentication error" in error["text"]


@pytest.mark.full
@pytest.mark.timeout(600)
def test_a_pipeline_under_an_agent_causes_no_denial_and_shows_a_lost_permission_and_password(site, broker_folder):
    site.deploy()
    port, token = ports.free_port(), api_token(site.settings)[0]
    with site.agent(), site.running("serve", "--port", str(port)):
        assert "error" not in site.cli("start", site.name)
        site.catch_up()
        for route in ("status", "metrics"):
            request = Request(f"http://127.0.0.1:{port}/{route}", headers={"Authorization": f"Bearer {token}"})
            assert site.name in await_(f"the page /{route}", partial(page, request))
        assert [] == site.errors() == denials(broker_folder, site.name)
        shown = CliRunner().invoke(app, ["status"]).stdout
        assert "rollforward up" not in shown and "stopped" not in shown

        reading = site.access("topic", site.name, "Read")
        revoke(site.admin, reading, site.name)
        await_("the revocation", site.errors)
        site.feed.send(100)
        failing = site.await_verdict("the driver's report", lambda now: "retrying batch" in now.cause)
        assert ("failing", "authorization") == (failing.health, failing.fault)
        grant(site.admin, [reading], site.name)
        site.catch_up()
        assert [] == differences(site.settings.bootstrap_servers, site.name, site.feed, client=ADMIN)

        old = site.settings
        site.rotate(f"{CANARY}-2")
        site.settings = old
        refused = site.verdict()
        assert ("failing", "authentication") == (refused.health, refused.fault)
        assert "SASL authentication error" in running_check(refused)["description"]
        site.rotate(CANARY)
        site.catch_up()


@pytest.mark.full
@pytest.mark.timeout(600)
def test_a_script_causes_no_denial_on_either_engine(site, broker_folder, monkeypatch):
    module = "org.apache.kafka.common.security.scram.ScramLoginModule"
    monkeypatch.setenv("JAAS_SECRET", f'{module} required username="{site.name}" password="{CANARY}";')
    site.feed.send(100)
    site.deploy("job.py", JOB)
    command = [sys.executable, "-m", "ops.cli.main", "run", site.name, "--until-end"]
    subprocess.run(command, env=driver_environment(site.settings), check=True)
    [status] = site.cli("status")["pipelines"]
    assert (200, 2) == (status["records"], len({query["engine"] for query in status["queries"]}))
    assert [] == site.errors() == denials(broker_folder, site.name)


@pytest.mark.full
def test_a_denied_trim_shows_in_status_and_doctor_until_it_is_granted(site):
    sql = """
    CREATE TABLE bids (id STRING PRIMARY KEY, price BIGINT) WITH (kafka_topic='{topic}', value_format='json');
    CREATE TABLE prices AS SELECT price, COUNT(*) AS n FROM bids GROUP BY price;
    """
    site.settings = site.settings.model_copy(update={"tasks": 2})
    site.deploy(text=sql)
    delete = site.access("topic", f"{site.name}-", "Delete")
    revoke(site.admin, delete, site.name)
    admin = KafkaConfig(site.settings.bootstrap_servers, ADMIN)
    with closing(TransactionalProducer(admin, "", transactions=False)) as producer:
        producer.produce(site.name, key=b"a", value=b'{"price": 1}')
        producer.flush()
    with site.agent():
        site.cli("start", site.name)
        verdict = site.await_verdict("the warning", lambda now: now.headline == "Running, cannot trim a topic")
        assert verdict.health == "warning" and "Kafka denies DeleteRecords" in verdict.cause
        for command in ("status", "doctor"):
            assert "Kafka denies DeleteRecords" in str(site.cli(command))
        grant(site.admin, [delete], site.name)
        site.await_verdict("health", lambda now: now.health == "ok")
