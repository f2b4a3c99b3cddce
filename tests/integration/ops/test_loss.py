"""`drop`, `recover` to an earlier state and SQL's TERMINATE show what would be lost, and change nothing without a yes."""

import json
import signal
import subprocess
import sys
from dataclasses import replace

import pytest

from ops.actions.drop_preview import preview_drop
from ops.machine.environment import driver_environment
from ops.undo.plan import Request
from ops.undo.rewind import rewind
from pipelines.metastore.api import StatementIn
from pipelines.metastore.embedded import execute, set_desired_state
from pipelines.metastore.positions import Position, record_position
from pipelines.metastore.statement import Job, deploy_job, deploy_script, drop_pipeline
from pipelines.metastore.statement_text import read_statement
from pipelines.plan.refs import CheckpointRef, QueryRefs, SinkKind, SinkRef
from pipelines.reads.dead_letters import count_reasons
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from statestore.errors import InvalidInput
from statestore.failpoints import arm
from statestore.kafka.admin import Admin
from statestore.kafka.producer import TransactionalProducer
from statestore.runtime.clock import now_ms
from tests.support.console.fixtures import desk
from tests.support.feed import read_topic
from tests.support.rewinding import at_point, killed_at
from tests.support.topic_settings import configure

__all__ = ["desk"]
ORDERS = "CREATE STREAM orders (shop STRING, n INT) WITH (kafka_topic='@in', value_format='json');"
COUNTS = "CREATE TABLE counts AS SELECT shop, COUNT(*) AS n FROM orders GROUP BY shop;"
COPIED = "CREATE STREAM copied AS SELECT n FROM orders;"
WATCHER = """CREATE STREAM letters (n STRING) WITH (kafka_topic='@-dead-letters', value_format='json');
CREATE STREAM seen AS SELECT n FROM letters;"""
COMMAND = sys.executable, "-c", "from ops.cli.main import app; app()"
GOOD, BAD = {"shop": "a", "n": 1}, {"shop": "a", "n": "x"}


def admin(desk):
    return Admin(desk.settings.kafka_config())


def send(desk, *values, topic="in"):
    admin(desk).create(desk.name + topic, partitions=1, settings={})
    producer = TransactionalProducer(desk.settings.kafka_config(), desk.name, transactions=False)
    for value in values:
        producer.produce(desk.name + topic, key=None, value=json.dumps(value).encode(), partition=0)
    producer.flush()


def start(desk, sql, *values):
    send(desk, *values)
    desk.deploy(ORDERS + sql)
    desk.run()


def results(desk, query):
    return [
        json.loads(each.value())["N"] for each in read_topic(desk.settings.bootstrap_servers, f"{desk.name}-{query}")
    ]


def topics(desk):
    return {name.removeprefix(f"{desk.name}-") for name in admin(desk).topics() if name.startswith(f"{desk.name}-")}


def everything(desk):
    """The definition, and the id and the end offsets of each of the pipeline's topics."""
    found = admin(desk).describe([f"{desk.name}-{each}" for each in topics(desk)])
    ends = {name: admin(desk).ends(name, partitions=each.partitions) for name, each in found.items()}
    return desk.registry.find(desk.name), found, ends


def with_correction(desk, folder):
    """Replay one dead letter, and leave the cache of the replay topic. Returns that file."""
    letter = json.loads(desk.cli("dead-letters", "@", "--export", "-").splitlines()[0])
    (folder / "fixed.jsonl").write_text(json.dumps(letter | {"value": json.dumps(GOOD)}))
    desk.cli("dead-letters", "@", "--replay", folder / "fixed.jsonl")
    desk.run()
    count_reasons(desk.registry.pipeline(desk.name), desk.settings.kafka_config(), cache_home=desk.settings.home)
    cache = desk.settings.home / "replay-cache" / f"{desk.name}.json"
    assert cache.exists()
    return cache


def test_a_drop_lists_the_state_and_the_dead_letters_and_needs_a_yes(desk, tmp_path):
    start(desk, COUNTS, GOOD, GOOD, BAD, BAD)
    cache = with_correction(desk, tmp_path)
    assert 3 == results(desk, "counts")[-1]
    assert "Kafka has deleted" not in desk.cli("drop", "@", "--dry-run")
    admin(desk).trim(f"{desk.name}in", 0, before=4)
    before = everything(desk)

    told = desk.cli("drop", "@", code=1)
    assert f"Kafka has deleted records of {desk.name}in" in told
    assert "It deletes 2 dead letters" in told and "add --yes" in told
    assert "add --yes" in desk.cli("drop", "@", "--json", code=2)
    assert 2 == sum(json.loads(desk.cli("drop", "@", "--dry-run", "--json"))["dead_letters"].values())
    assert before == everything(desk)

    desk.cli("drop", "@", "--yes")
    assert ({"counts"}, False) == (topics(desk), cache.exists())
    start(desk, COUNTS, GOOD)
    assert (1, "") == (results(desk, "counts")[-1], desk.cli("dead-letters", "@", "--all", "--export", "-"))


@pytest.mark.parametrize("way_on", ["repair", "deploy", "reader"])
def test_the_dead_letters_of_a_killed_drop_are_deleted_later_unless_they_are_in_use_by_then(
    desk, tmp_path, points, way_on
):
    start(desk, COUNTS, GOOD, BAD)
    cache = with_correction(desk, tmp_path)
    with killed_at(points, "statement.applied"):
        desk.cli("drop", "@", "--yes")
    assert {"dead-letters", "dead-letters-replayed"} < topics(desk)
    if way_on == "deploy":
        desk.deploy(ORDERS + COUNTS)
        assert "dead-letters-replayed" not in topics(desk)
        assert "" == desk.cli("dead-letters", "@", "--all", "--export", "-")
        return
    if way_on == "reader":
        desk.deploy(WATCHER, "_watcher")
    desk.cli("drift", "--repair")
    assert ({"counts", *["dead-letters"] * (way_on == "reader")}, False) == (topics(desk), cache.exists())


def test_a_drop_keeps_a_dead_letter_topic_that_another_pipeline_reads(desk):
    start(desk, COUNTS, GOOD, BAD)
    desk.deploy(WATCHER, "_watcher")
    told = desk.cli("drop", "@", "--yes")
    assert f"is kept, because pipeline {desk.name}_watcher reads it" in told and "It deletes" not in told
    assert {"counts", "dead-letters"} == topics(desk)


def test_a_drop_keeps_the_users_topic_of_that_name(desk):
    send(desk, {"of": "another program"}, topic="-dead-letters")
    start(desk, COUNTS, GOOD, BAD)
    assert "records that Rollforward has not written" in desk.cli("drop", "@", "--yes")
    assert 2 == len(read_topic(desk.settings.bootstrap_servers, f"{desk.name}-dead-letters"))


def test_a_pipeline_whose_topics_are_gone_can_be_dropped(desk):
    start(desk, COUNTS, GOOD, BAD)
    lost = [f"{desk.name}{each}" for each in ("in", "-dead-letters", "-counts-changelog", "-counts-batches")]
    admin(desk).delete(lost)
    for each in lost:
        admin(desk).await_gone(each)
    assert "Dropped" in desk.cli("drop", "@", "--yes")


def test_sql_stops_nothing_without_a_yes(desk):
    start(desk, COUNTS, GOOD, BAD)
    desk.result(ORDERS + COUNTS)
    set_desired_state(desk.name, "running", desk.settings, desk.registry)
    before = desk.registry.pipelines()
    for statement in ("TERMINATE @;", "TERMINATE ALL;", "DROP TABLE counts;"):
        told = desk.cli("sql", "-e", statement, code=1)
        assert "This cannot be undone" in told and "add --yes" in told
    assert before == desk.registry.pipelines()
    desk.cli("sql", "--yes", "-e", "TERMINATE ALL;")
    assert ([], {"counts"}) == (desk.registry.pipelines(), topics(desk))


def test_no_front_end_drops_a_pipeline_until_its_rewind_is_abandoned(desk, points):
    start(desk, COUNTS, GOOD)

    def try_all(_signal=None):
        before = desk.registry.pipeline(desk.name)
        for words in (("drop", "@", "--yes"), ("sql", "--yes", "-e", "TERMINATE @;")):
            assert "--abandon" in desk.cli(*words, code=1)
        for statement in (drop_pipeline(desk.name), read_statement(f"TERMINATE {desk.name};")):
            with pytest.raises(InvalidInput, match="during an unfinished rewind"):
                execute(statement, desk.settings)
        assert before == desk.registry.pipeline(desk.name)
        raise SystemExit

    # At first the rewind's command is alive, and then it is dead.
    with at_point(points, "rewind.stopped", try_all), pytest.raises(SystemExit):
        rewind(desk.settings, desk.registry, desk.name, Request(at_ms=now_ms()))
    with pytest.raises(SystemExit):
        try_all()
    assert "stay removed" in desk.cli("rewind", "@", "--abandon", code=1)
    desk.cli("rewind", "@", "--abandon", "--yes")
    desk.cli("drop", "@", "--yes")
    assert desk.registry.find(desk.name) is None


def preview(desk):
    return desk.cli("drop", "@", "--dry-run")


def test_a_drop_names_the_rows_of_a_rewind_until_the_replay_has_written_them(desk):
    send(desk, GOOD)
    desk.deploy(ORDERS + COUNTS)
    desk.run_with_points()
    between = Request(at_ms=now_ms())
    send(desk, GOOD)
    desk.run_with_points()
    assert "rewind" not in preview(desk)
    rewind(desk.settings, desk.registry, desk.name, between)
    assert 1 == results(desk, "counts")[-1]
    assert "has taken the later rows out" in preview(desk) and f"`rollforward start {desk.name}`" in preview(desk)
    desk.run()
    assert (2, False) == (results(desk, "counts")[-1], "rewind" in preview(desk))


def test_a_drop_names_the_rows_of_an_abandoned_rewind(desk, points):
    send(desk, GOOD)
    desk.deploy(ORDERS + COUNTS)
    desk.run_with_points()
    with killed_at(points, "rewind.warned"):
        rewind(desk.settings, desk.registry, desk.name, Request(at_ms=now_ms()))
    desk.cli("rewind", "@", "--abandon", "--yes")
    assert "an abandoned rewind" in preview(desk)


def on_spark(desk, checkpoint, **fields):
    """Store the definition of a script whose query copies the input to files."""
    send(desk, GOOD, GOOD)
    refs = QueryRefs(SinkRef(SinkKind.PATH, "parquet", "/lake/out"), checkpoint)
    record = QueryRecord("w", SPARK, "", "", "", "", "", (f"{desk.name}in",), refs=refs.to_json(), **fields)
    execute(deploy_job(desk.name, Job(Script("job.py", "a", queries=(record,)).to_json(), ())), desk.settings)
    return desk.registry.pipeline(desk.name)


@pytest.mark.parametrize(
    ("path", "is_default", "starts_afresh", "told"),
    [
        (
            "s3a://lake/@",
            True,
            False,
            "lost, because each deploy gets a new checkpoint. The old files remain under s3a",
        ),
        ("/of/the/session/@", True, False, "The old files remain under /of/the/session/"),
        ("HOME/checkpoints/@", True, False, "its position in the input are deleted"),
        ("/named", False, False, "is kept, and a new deploy with that location continues from it"),
        ("/named", False, True, "a new deploy does not continue from it"),
    ],
)
def test_a_drop_promises_to_continue_only_from_a_named_checkpoint(desk, path, is_default, starts_afresh, told):
    path = path.replace("@", desk.name).replace("HOME", str(desk.settings.home))
    row = on_spark(desk, CheckpointRef(path, is_default), starts_afresh=starts_afresh)
    settings = desk.settings.model_copy(update={"checkpoint_url": "s3a://lake" * path.startswith("s3a")})
    assert told in preview_drop(settings, desk.registry, row).queries["w"]


def test_a_drop_names_the_rows_that_a_query_on_spark_has_yet_to_replay(desk):
    row = on_spark(desk, CheckpointRef("/named"))
    row = replace(row, undone_rows={"w": {"point_ms": 0, "ended_ms": now_ms(), "is_abandoned": False}})
    for offset, sentences in ((1, 1), (2, 0)):
        record_position(desk.registry.engine, row, "w", Position(offsets={f"{desk.name}in": {"0": offset}}))
        assert sentences == len(preview_drop(desk.settings, desk.registry, row).unwritten_rows)


def test_a_drop_names_the_results_that_a_sql_sink_has_not_copied(desk, tmp_path):
    send(desk, GOOD)
    desk.settings.sinks["files"] = f"parquet+file://{tmp_path}"
    desk.deploy(ORDERS + COPIED.replace(" AS ", " WITH (sink='files') AS "))
    assert "has not received" not in preview(desk)
    desk.run(only="copied")
    assert "Query copied has committed rows that its sink has not received" in preview(desk)


def test_delete_topic_names_the_result_topic_and_does_not_say_that_results_stay(desk):
    send(desk, GOOD)
    desk.result(ORDERS + COUNTS.replace("counts", "@"))
    desk.run(f"ctas_{desk.name}")
    drop = "DROP TABLE @ DELETE TOPIC;"
    told = desk.cli("sql", "-e", drop, code=1)
    assert f"Delete topic {desk.name.upper()}, which has up to" in told and "stay" not in told
    desk.result("PAUSE ALL;")
    with pytest.raises(InvalidInput, match="a topic that has records, and pipeline ctas_"):
        execute(StatementIn(statement=drop.replace("@", desk.name)).parsed(), desk.settings)
    assert desk.name.upper() in admin(desk).topics()
    desk.cli("sql", "--yes", "-e", drop)
    admin(desk).await_gone(desk.name.upper())


@pytest.mark.parametrize("way_on", ["--yes", "request", "empty"])
def test_delete_topic_needs_a_yes_whenever_the_topic_has_records(desk, way_on):
    send(desk, GOOD, GOOD)
    desk.result(ORDERS)
    drop, topic = "DROP STREAM orders DELETE TOPIC;", f"{desk.name}in"
    told = desk.cli("sql", "-e", drop, code=1)
    assert f"Delete topic {topic}, which has up to 2 records" in told and "add --yes" in told
    with pytest.raises(InvalidInput, match=f"a topic that has records.*{topic}.*up to 2"):
        execute(StatementIn(statement=drop).parsed(), desk.settings)
    assert 2 == len(read_topic(desk.settings.bootstrap_servers, topic))
    if way_on == "request":
        execute(StatementIn(statement=drop, yes=True).parsed(), desk.settings)
    elif way_on == "empty":
        admin(desk).trim(topic, 0, before=2)
        desk.cli("sql", "-e", drop)
    else:
        desk.cli("sql", "--yes", "-e", drop)
    admin(desk).await_gone(topic)


def test_a_recovery_to_a_batch_needs_a_yes_and_accepted_repeats(desk):
    start(desk, COUNTS + COPIED, GOOD)
    send(desk, GOOD)
    desk.run()
    before, back = everything(desk), ("recover", "@", "--to-batch", 0, "--query")
    assert "add --yes" in desk.cli(*back, "counts", code=1)
    assert "add --yes" in desk.cli(*back, "counts", "--json", code=2)
    assert "would come twice" in desk.cli(*back, "copied", "--yes", code=1)
    assert "add --yes" in desk.cli(*back, "copied", "--allow-repeats", code=1)
    assert "needs --allow-repeats, for copied" in desk.cli(*back, "copied", "--dry-run")
    assert ["copied"] == json.loads(desk.cli(*back, "copied", "--dry-run", "--json"))["repeats"]
    assert before == everything(desk)
    desk.cli(*back, "counts", "--yes")
    desk.cli(*back, "copied", "--allow-repeats", "--yes")
    desk.run()
    assert (2, [1, 1, 1]) == (results(desk, "counts")[-1], results(desk, "copied"))


@pytest.mark.parametrize(
    ("setting", "reason"),
    [({"retention.bytes": "1"}, "retention.bytes may delete"), ({"cleanup.policy": "compact"}, "compaction may have")],
)
def test_a_recovery_to_a_batch_is_rejected_if_its_input_may_expire(desk, setting, reason):
    start(desk, COUNTS, GOOD)
    send(desk, GOOD)
    desk.run()
    configure(admin(desk), f"{desk.name}in", setting)
    back = "recover", "@", "--to-batch", 0, "--yes"
    assert reason in desk.cli(*back, code=1)
    assert "Done." in desk.cli(*back, "--allow-differences", "counts")


def test_a_recovery_to_a_batch_is_rejected_if_other_sql_has_written_keys_since(desk):
    start(desk, COUNTS, GOOD)
    send(desk, {"shop": "test", "n": 1})
    desk.run()
    filtered = ORDERS + COUNTS.replace("GROUP BY", "WHERE shop <> 'test' GROUP BY")
    execute(deploy_script(filtered.replace("@", desk.name), desk.name, replaces=True), desk.settings)
    assert "other SQL may have written keys" in desk.cli("recover", "@", "--to-batch", 0, "--yes", code=1)


def test_a_recovery_that_was_killed_in_its_transaction_can_be_repeated(desk, points):
    start(desk, COUNTS, GOOD)
    send(desk, GOOD)
    desk.run()
    arm(points, "rewrite.before-commit")
    back = "recover", desk.name, "--to-batch", "0", "--yes"
    variables = {**driver_environment(desk.settings), "ROLLFORWARD_FAILPOINTS": str(points)}
    assert -signal.SIGKILL == subprocess.run([*COMMAND, *back], env=variables, check=False).returncode
    assert "Done." in desk.cli(*back)
