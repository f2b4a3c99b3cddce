"""Errors in a deployed script's code: the dead letters, the log, and kills."""

import json
import signal
import socket
from collections import Counter

import pytest

from ops.drivers import control
from ops.observability.outcomes import driver_state
from pipelines.config.names import dead_letter_topic
from statestore.failpoints import ISOLATE_POINTS, arm, is_armed
from tests.support.scripts import ScriptWorld
from tests.support.waiting import await_

pytestmark = pytest.mark.timeout(600)
READ = """
import os
from pyspark.sql import Row, SparkSession, functions as F
from pyspark.sql.streaming import StatefulProcessor

spark = SparkSession.builder.getOrCreate()
kafka = {"kafka.bootstrap.servers": os.environ["BROKERS"]}
records = spark.readStream.format("kafka").options(**kafka, subscribe=os.environ["TOPIC"], startingOffsets="earliest").load()
texts = records.select(F.col("value").cast("string").alias("text"))
"""
WRITE = """
(result.writeStream.format("kafka").queryName("q").options(**kafka, topic=os.environ["TOPIC"] + "-out")
    .outputMode("update").start().awaitTermination())
"""
HOURS = """
spark.sparkContext.setLogLevel("WARN")
hours = texts.groupBy(F.hour(F.to_timestamp("text")).alias("hour")).count()
result = hours.select(F.concat_ws(" ", "hour", "count").alias("value"))
"""
NUMBERED = """
OUTAGE = os.environ["OUTAGE"]

class Numbered(StatefulProcessor):
    def init(self, handle):
        self.count = handle.getValueState("count", "n long")

    def handleInputRows(self, key, rows, timerValues):
        for row in rows:
            self.count.update(((self.count.get() or (0,))[0] + 1,))
            if row.text.endswith("bad") or (row.text.endswith("flaky") and os.path.exists(OUTAGE)):
                raise ValueError(f"{row.text} password='hunter22'")
            yield Row(text=row.text, n=self.count.get()[0])

keyed = texts.select("text", F.udf(lambda text: text[0])("text").alias("key"))
numbered = keyed.groupBy("key").transformWithState(Numbered(), "text string, n long", "update", "None")
result = numbered.select(F.expr("if(text = 'a later', raise_error('too late'), concat(text, ':', n))").alias("value"))
"""
LOOKUP = """
import socket

PORT = int(os.environ["PORT"])

def lookup(text):
    try:
        socket.create_connection(("127.0.0.1", PORT)).close()
    except OSError as error:
        raise LookupError("no answer for password='hunter22'") from error
    return str(int(text))

result = texts.select(F.udf(lookup)("text").alias("value"))
"""


@pytest.fixture
def world(settings, unique, tmp_path):
    world = ScriptWorld(settings, unique, tmp_path / "project")
    yield world
    world.close()


def letters_of(world):
    return [
        (each.value, {k: v.decode() for k, v in each.headers}) for each in world.records(dead_letter_topic(world.name))
    ]


def results_of(world):
    return [each.value.decode() for each in world.records(f"{world.name}-out")]


def test_a_malformed_timestamp_fails_the_run_or_is_one_dead_letter_and_one_log_line(world):
    world.write("job.py", READ + HOURS + WRITE)
    times = [f"2026-01-01 0{number % 3}:00:00" for number in range(201)]
    world.send(*times[:150], "yesterday", *times[150:])
    world.deploy()
    command = f"rollforward deploy job.py -p {world.name} --replace --on-error dead-letter"
    log = " ".join(world.run_until_end(1).stderr.split())
    print(log)
    assert f"topic=`{world.name}` partition=`0` offset=`75`" in log and command in log
    status = " ".join(world.command("status", world.name).stdout.split())
    for part in ("CAST_INVALID_INPUT", "partition: 0, offset: 75", "correct the expression", command):
        assert part in status
    assert ([], []) == (results_of(world), letters_of(world))

    world.deploy("--replace", "--on-error", "dead-letter")
    log = world.run_until_end().stderr
    print(log)
    assert ["0 67", "1 67", "2 67"] == sorted(results_of(world))
    ((value, headers),) = letters_of(world)
    assert (b"yesterday", "0", "75") == (value, headers["source-partition"], headers["source-offset"])
    assert "CAST_INVALID_INPUT" in headers["reason"]
    line, summary = [line for line in log.splitlines() if "yesterday" in line or "fail" in line.lower()]
    assert "sending poison records to the dead-letter topic" in line
    assert "  1 x expression failed: [CAST_INVALID_INPUT]" == summary
    assert not [line for line in log.splitlines() if line.startswith(("\t", "Traceback")) or " ERROR " in line]


def test_an_outage_fails_a_run_and_holds_up_a_driver_and_only_a_bad_record_is_a_dead_letter(world):
    world.settings = world.settings.model_copy(update={"on_error": "auto"})
    with socket.socket() as service:
        service.bind(("127.0.0.1", 0))
        world.variables["PORT"] = str(service.getsockname()[1])
        world.write("job.py", READ + LOOKUP + WRITE)
        world.send(*map(str, range(50)))
        world.deploy()
        shown = "LookupError: no answer for password='***'"
        log = world.run_until_end(1).stderr
        assert shown in log and "hunter22" not in log

        world.command("start", world.name)
        await_("the error in the status", lambda: shown in world.status()["error"])
        assert "LookupError" in world.command("status").stdout
        state, detail = driver_state(control.status(world.registry, world.name), recovering=False)
        assert "running" == state and shown in detail
        assert [] == results_of(world)

        service.listen(1_000)
        await_("the results", lambda: 50 == len(results_of(world)))
        world.send("ConnectionError")
        await_("the exception in the status", lambda: "ValueError" in world.status()["error"])
        status = " ".join(world.command("status").stdout.split())
        for part in ("ValueError: invalid literal", "has used the network", "handle the exception", "set on_error"):
            assert part in status
        world.command("stop", world.name)
        assert ("stopped", []) == (world.status()["state"], letters_of(world))
        ended = world.run_until_end(ROLLFORWARD_ON_ERROR="dead-letter")
    assert list(range(50)) == sorted(map(int, results_of(world)))
    reasons = {"user code failed: ValueError": 1}
    for counts in (json.loads(ended.stdout), world.status()):
        assert (1, reasons) == (counts["dead_letters"], counts["dead_letter_reasons"])
    assert "this run made 1 dead letter" in ended.stderr


def test_status_warns_of_a_processors_split_trigger(world):
    world.settings = world.settings.model_copy(update={"max_records_per_batch": 4})
    world.variables["OUTAGE"] = "none"
    world.write("job.py", READ + NUMBERED + WRITE)
    world.send(*"aaaaaa")
    world.deploy()
    world.command("start", world.name)
    await_("the warning", lambda: "split" in control.status(world.registry, world.name).error)
    verdict = world.status()["verdict"]
    assert ("warning", "Running, with split triggers") == (verdict["health"], verdict["headline"])


def test_a_row_of_a_later_stage_is_a_result_or_a_dead_letter_once_despite_kills(world, points, tmp_path):
    # Half of the rows fail alike, which could otherwise pass for an outage.
    world.settings = world.settings.model_copy(update={"similar_failures_max": 100})
    world.write("job.py", READ + NUMBERED + WRITE)
    # The flaky rows fail until the store server is killed, so they fail in one of the three runs of the batch.
    world.variables["OUTAGE"] = str(points / "commit.committed")
    sent = ["a later", *(f"{key} {word}" for key in "abcd" for word in ("one", "bad", "flaky", "two"))]
    world.send(*sent)
    world.deploy("--on-error", "dead-letter")
    (point,) = ISOLATE_POINTS
    arm(points, point)
    log = world.run_until_end(-signal.SIGKILL, ROLLFORWARD_FAILPOINTS=str(points)).stderr
    print(log)
    assert 1 == log.count("sending failed rows to the dead-letter topic")
    assert "hunter22" not in log and "Traceback" not in log
    assert [] == letters_of(world)
    arm(points, "commit.committed")
    print(world.run_until_end(ROLLFORWARD_FAILPOINTS=str(points)).stderr)
    assert not is_armed(points, point) and not is_armed(points, "commit.committed")

    letters, results = letters_of(world), dict(each.split(":") for each in results_of(world))
    failed = [json.loads(value)["text"] for value, _ in letters]
    assert Counter(sent) == Counter([*failed, *(each.split(":")[0] for each in results_of(world))])
    assert {"a later", "a bad", "b bad", "c bad", "d bad"} == {text for text in failed if "flaky" not in text}
    assert any("flaky" in text for text in failed)
    for key in "bcd":
        numbers = sorted(int(n) for text, n in results.items() if text[0] == key)
        assert list(range(1, len(numbers) + 1)) == numbers, "a failed call has left its state behind"
    assert {"q-s2"} == {headers["query"] for _, headers in letters}
    reasons = "\n".join(headers["reason"] for _, headers in letters)
    assert "user code failed: ValueError: b bad password='***' (traceback: job.py:" in reasons

    world.command("dead-letters", world.name, "--export", str(tmp_path / "letters.jsonl"))
    assert {"q-s2"} == {json.loads(line)["stage"] for line in (tmp_path / "letters.jsonl").read_text().splitlines()}
    replayed = world.command("dead-letters", world.name, "--replay", str(tmp_path / "letters.jsonl"))
    assert "no single source record caused it" in replayed.stdout + replayed.stderr
