"""A team previews changes to a job that keeps running on the stack's S3. It follows the guide "Preview a deploy"."""

import configparser
import shlex
import shutil
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import psutil
import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient

from infra.s3 import BUCKET
from infra.stack import Stack
from tests.journeys.topics import topic_names, values
from tests.journeys.user import HOME, edit
from tests.support.delivery.delta_reader import read_delta
from tests.support.sinks import DELTA

PACKAGES = f"--packages {DELTA},org.apache.hadoop:hadoop-aws:3.5.0"
CARELESS = """
spark.conf.set("fs.s3a.impl", "org.apache.hadoop.fs.s3a.S3AFileSystem")
spark.conf.set("fs.s3a.impl.disable.cache", "true")
spark.conf.set("spark.databricks.delta.retentionDurationCheck.enabled", "false")
own = {"fs.s3a.impl": "org.apache.hadoop.fs.s3a.S3AFileSystem", "fs.s3a.bucket.rollforward.impl.disable.cache": "true"}
spark.range(1).write.options(**own).mode("overwrite").json(f"{LAKE}/notes")
spark.sql(f"CREATE DATABASE old LOCATION '{LAKE}/archive'")
spark.sql("DROP DATABASE old CASCADE")
spark.sql(f"INSERT OVERWRITE delta.`{LAKE}/gold` VALUES ('none', 0, NULL)")
spark.sql(f"VACUUM delta.`{LAKE}/gold` RETAIN 0 HOURS")
spark.range(1).write.jdbc(f"jdbc:derby:{os.getcwd()}/database;create=true", "starts", mode="overwrite")
spark.range(1).selectExpr("'started' AS value").write.format("kafka").options(**kafka, topic="labels").save()


def add_revenue(batch, _batch_id):
    batch.selectExpr("id AS value").write.format("kafka").options(**kafka, topic="audit").save()
    os.remove("kept.txt")
"""
OWN_S3 = """    .config("spark.hadoop.fs.s3a.impl", "org.apache.hadoop.fs.s3a.S3AFileSystem")
    .config("spark.hadoop.fs.AbstractFileSystem.s3a.impl", "org.apache.hadoop.fs.s3a.S3A")
    .config("spark.hadoop.fs.s3a.committer.name", "magic")
    .config("spark.hadoop.delta.enableFastS3AListFrom", "true")
    .config("spark.delta.logStore.s3a.impl", "io.delta.storage.S3DynamoDBLogStore")
)
spark = builder"""


class Shop:
    def __init__(self, user, monkeypatch):
        self.user = user
        user.run("rollforward up --no-dagster")
        stack, login = Stack(HOME.absolute()), configparser.ConfigParser()
        login.read(stack.s3.credentials_file)
        self.broker, self.lake = stack.status().bootstrap_servers, stack.s3.home / "data" / BUCKET / "lake"
        key, secret = (login["default"][f"aws_{name}"] for name in ("access_key_id", "secret_access_key"))
        for name, value in {"BROKER": self.broker, "S3": stack.s3.endpoint, "S3_KEY": key, "S3_SECRET": secret}.items():
            monkeypatch.setenv(name, value)

    def order(self, *orders):
        producer = Producer({"bootstrap.servers": self.broker})
        for name, shop, cents, at in orders:
            producer.produce(
                "orders", f'{{"id": "{name}", "shop": "{shop}", "cents": {cents}, "at": "2026-03-01T{at}Z"}}'
            )
            producer.flush()

    def results(self):
        labels = len(values(self.broker, "labels")) if "labels" in topic_names(self.broker) else 0
        has_gold = any(self.lake.glob("gold/_delta_log/*.json"))
        return labels, sum(read_delta(self.lake / "gold")["cents"].to_pylist()) if has_gold else 0

    def everything(self):
        """Each object of the lake, the records of all topics but the service's own, and the consumer groups."""
        objects = {path: path.read_bytes() for path in self.lake.rglob("*") if path.is_file()}
        admin = AdminClient({"bootstrap.servers": self.broker})
        groups = {each.group_id for each in admin.list_consumer_groups().result().valid}
        records = [sorted(values(self.broker, topic)) for topic in ("orders", "counts", "labels")]
        return objects, records, topic_names(self.broker), groups, sorted(Path().iterdir())


def tables(report):
    return {each["table"]: each for each in report["tables"]}


def counts(table):
    return table["verdict"], table["same"], table["only_before"], table["only_after"]


@pytest.fixture
def shop(slow_polling, user, monkeypatch):
    shutil.copytree(Path(__file__).with_name("preview"), ".", dirs_exist_ok=True)
    return Shop(user, monkeypatch)


def test_previews_find_bugs_and_change_nothing(user, shop):
    Path("first.csv").write_text(
        "id,shop,cents,at\na,north,100,2026-03-01T10:01:00Z\nb,south,200,2026-03-01T10:02:00Z\n"
    )
    user.run("rollforward produce orders first.csv --partitions 1")
    deploy = f"rollforward deploy {PACKAGES} shop.py -p shop"
    user.run(deploy)
    user.run("rollforward start shop")
    user.await_equal((2, 300), shop.results)
    user.run("rollforward stop shop")
    since = datetime.now(UTC).strftime("'%Y-%m-%d %H:%M:%S.%f UTC'")
    user.run("rollforward start shop")
    # The fourth order is 35 minutes late, and the last one closes all windows.
    shop.order(("c", "north", 1, "10:30:00"), ("d", "north", 20, "10:40:00"), ("e", "west", 30, "10:50:00"))
    shop.order(("f", "west", 40, "10:15:00"), ("g", "north", 50, "13:00:00"))
    user.await_equal((7, 441), shop.results)
    preview = f"{deploy} --replace --preview --call gold --since {since}"
    good = Path("shop.py").read_text()

    edit("shop.py", 'where("cents > 0")', 'where("cents > 1")')
    edit("shop.py", "gold.cents + new.cents", "gold.cents + 2 * new.cents")
    edit("shop.py", '"1 hour"', '"5 minutes"')
    edit("shop.py", 'select("id", "cents")', 'select("id", F.col("cents").cast("int"))')
    edit("shop.py", 'F.upper("shop")', 'F.expr("CAST(shop AS INT)")')
    report = user.run(f"{preview} --json", code=1).json()
    found = tables(report)
    assert (None, 1, 5) == (report["rejection"], report["revision"], report["records"])
    assert ("different", 4, 1, 0) == counts(found["silver"])
    assert ["c"] == [row["id"] for row in found["silver"]["samples"]["before"]]
    # North goes from 171 to 240, and west from 70 to 110.
    assert {"cents": ["441", "550"]} == found["gold"]["sums"]
    assert (["cents"], ["updated"]) == (found["gold"]["columns"], list(found["gold"]["left_out"]))
    # The first window has its two orders from the restored state.
    assert ("different", 4, 1, 0) == counts(found["topic counts"])
    assert "10:10:00" in found["topic counts"]["samples"]["before"][0]["value.window.start"]
    assert (["cents: bigint → int"], 5) == (found["export"]["schema_changes"], found["export"]["same"])
    queries = {each["query"]: each for each in report["queries"]}
    assert (None, 5) == (queries["shop.counts"]["starts_empty"], queries["shop.gold"]["batches"])
    assert "CAST(shop AS INT)" in queries["shop.labels"]["failure"]["frames"][-1]["source"]

    Path("shop.py").write_text(good)
    edit("shop.py", 'where("cents > 0")', 'filter(F.col("cents") >= 1)')
    edit("shop.py", "gold.cents + new.cents", "new.cents + gold.cents")
    assert "Verdict: same" in user.run(preview)

    Path("shop.py").write_text(good)
    edit("shop.py", ")\nspark = builder", OWN_S3)
    edit("shop.py", "\n\ndef to_topic", f"{CARELESS}\n\ndef to_topic")
    Path("kept.txt").write_text("kept")
    for folder in ("archive", "notes"):
        (shop.lake / folder).mkdir()
        (shop.lake / folder / "kept.json").write_text("{}")
    before = shop.everything()
    with subprocess.Popen(shlex.split(preview), stderr=subprocess.PIPE, text=True) as killed:
        assert any("shop.gold: batch 2" in line for line in killed.stderr)
        for process in (psutil.Process(killed.pid), *psutil.Process(killed.pid).children(recursive=True)):
            process.kill()
    assert before == shop.everything()
    assert any((HOME / "preview").iterdir())
    text = user.run(preview, code=1)
    assert before == shop.everything()
    assert not any((HOME / "preview").iterdir())
    assert "only this code deletes it" in text and "topic audit 0 0 5" in text and "starts 0 0 1" in text
    assert "has not let the script delete" in text and "kept.txt" in text
    status = user.status("shop")
    assert ("running", [1]) == (status["state"], [each["revision"] for each in status["revisions"]])
