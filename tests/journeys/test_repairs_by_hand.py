"""The day after a night on call: the repairs that Dagster leaves to a person, on the pipeline of the SQL guide.

It follows "Undo a bad deploy", "Handle dead letters", "Choose a repair" and "Back up and repair the metastore". SQL needs
no JVM here, so this is the place for a command that no other story needs.
"""

import json
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

from tests.journeys.topics import delete_records, delete_topic, latest, send, topic_names, values
from tests.journeys.user import HOME, edit
from tests.support.feed import create_topic


def test_a_sql_pipeline_is_repaired_by_hand(user, broker):
    def order(shop, item, quantity, cents):
        send(broker, "orders", {"shop": shop, "item": item, "quantity": quantity, "cents": cents}, key="shop")

    def totals(topic="sales-totals"):
        return {shop: json.loads(row)["CENTS"] for shop, row in latest(broker, topic).items()}

    def bulk(topic="bulk"):
        return sorted(json.loads(row)["ITEM"] for row in values(broker, topic))

    def everything():
        """Whatever a dry run or a rejected repair must leave as it is."""
        sales = user.status("sales")
        return sales["pid"], sales["revisions"], values(broker, "sales-totals"), bulk()

    with Path("rollforward.toml").open("a") as settings:
        settings.write(f'archive_url = "{Path("archive").absolute().as_uri()}"\n')
    shutil.copy(Path(__file__).with_name("manual") / "sales.sql", ".")
    edit("sales.sql", "STREAM bulk AS", "STREAM bulk WITH (kafka_topic = 'bulk') AS")
    create_topic(broker, "orders", partitions=1)
    order("north", "beans", 10, 1)
    user.run("rollforward deploy sales.sql --pipeline sales")
    user.run("rollforward start sales")
    user.await_equal(({"north": 1}, ["beans"]), lambda: (totals(), bulk()))
    assert {"ORDERS": 1, "CENTS": 1} == user.read("rollforward query sales.totals --all --json").json()["value"]
    assert "totals" in user.read("rollforward top sales --once")
    assert "--topic 'orders'" in user.read("rollforward acls sales")
    assert "0 errors" in user.read("rollforward doctor")

    # Revision 2 forgets a shop. It is deployed although its test fails.
    sale = {"topic": "orders", "value": {"shop": "south", "item": "mugs", "quantity": 1, "cents": 2}}
    total = {"topic": "TOTALS", "key": "south", "value": {"ORDERS": 1, "CENTS": 2}}
    Path("input.json").write_text(json.dumps({"inputs": [sale]}))
    Path("output.json").write_text(json.dumps({"outputs": [total]}))
    test = "rollforward test -s sales.sql -i input.json -o output.json"
    user.read(test)
    edit("sales.sql", "GROUP BY shop", "WHERE shop <> 'south' GROUP BY shop")
    assert "topic TOTALS" in user.read(test, code=1)
    user.run("rollforward deploy sales.sql -p sales --replace")
    order("south", "mugs", 10, 2)
    order("north", "tea", 1, 4)
    user.await_equal(({"north": 5}, ["beans", "mugs"]), lambda: (totals(), bulk()))

    # The undo would repeat a row of the stream. A preview, a rejection and a "no" change nothing.
    before = everything()
    undo = "rollforward rewind sales --before-revision 2 --revert"
    assert "This rewind needs --allow-repeats, for bulk." in user.read(f"{undo} --dry-run")
    assert "Nothing was changed." in user.read(f"{undo} --allow-repeats --yes --dry-run")
    assert "would come twice" in user.read(f"{undo} --yes", code=1)
    assert "Rewind sales?" in user.run(f"{undo} --allow-repeats", answer="n\n", code=1)
    assert before == everything()
    assert "Rewound sales. It is running again" in user.run(f"{undo} --allow-repeats --stop", answer="y\n")
    user.await_equal(({"north": 5, "south": 2}, ["beans", "mugs", "mugs"]), lambda: (totals(), bulk()))

    # A rewind of one query to a time takes its table back. A recovery to a batch leaves the rows to the replay.
    user.run("rollforward stop sales")
    stopped = datetime.now(UTC)
    order("east", "cups", 10, 8)
    user.run("rollforward run sales --until-end")
    assert "A rewind reaches back to" in user.read("rollforward snapshots list sales")
    user.run(f"rollforward rewind sales --query totals --at {stopped.isoformat()} --yes")
    assert {"north": 5, "south": 2} == totals()
    assert "This recovery needs --allow-repeats, for bulk." in user.read(
        "rollforward recover sales --query bulk --to-batch 0 --dry-run"
    )
    back = "rollforward recover sales --query totals --to-batch 0"
    assert "other SQL may have written keys" in user.read(f"{back} --yes", code=1)
    assert "Continue from there" in user.run(f"{back} --allow-differences totals --yes")
    assert {"north": 5, "south": 2} == totals()
    assert 3 == user.status("sales")["lag_offsets"]

    # The stores are lost too.
    shutil.rmtree(HOME / "state" / "sales")
    assert "no local store" in user.read("rollforward recover sales --dry-run")
    user.run("rollforward recover sales")
    user.await_equal({"north": 5, "south": 2, "east": 8}, totals)
    assert ["beans", "cups", "mugs", "mugs"] == bulk()

    # A backfill gives the stream's rows without the repeated one.
    days = f"--from {stopped.date() - timedelta(days=1)} --to {stopped.date() + timedelta(days=2)}"
    user.run(f"rollforward backfill sales --query bulk {days} --into bulk-once")
    assert ["beans", "cups", "mugs"] == bulk("bulk-once")

    # A record that does not fit is corrected and replayed.
    order("north", "tea", 1, "0.16 EUR")
    user.await_equal(2, lambda: user.poll("rollforward dead-letters sales --json")["letters"])
    assert "Wrote 1 dead letter" in user.run("rollforward dead-letters sales --query totals --export bad.jsonl")
    edit("bad.jsonl", r"\"0.16 EUR\"", "16")
    user.run("rollforward dead-letters sales --replay bad.jsonl")
    user.await_equal({"north": 21, "south": 2, "east": 8}, totals)

    # A clone continues from the state, and so does a rescale.
    user.run("rollforward stop sales")
    user.run("rollforward clone sales --as what_if --destination bulk=bulk-trial --stopped")
    assert "Estimated pause" in user.read("rollforward rescale sales --tasks 2 --dry-run")
    assert "Rescaled sales." in user.run("rollforward rescale sales --tasks 2")
    order("south", "jars", 10, 32)
    user.run("rollforward run what_if --until-end")
    assert ({"south": 34}, ["jars"]) == (totals("what_if-totals"), bulk("bulk-trial"))
    user.run("rollforward run sales --until-end")
    assert {"north": 21, "south": 34, "east": 8} == totals()
    assert "its state and its position in the input are deleted" in user.read("rollforward drop what_if --dry-run")
    user.run("rollforward drop what_if --yes")
    assert "Would free" in user.read("rollforward snapshots gc what_if --dropped --dry-run")
    # They are kept for a day.
    kept = set(HOME.glob("snapshots/what_if/**/files/*"))
    assert "Freed 0 bytes" in user.run("rollforward snapshots gc what_if --dropped")
    assert kept == set(HOME.glob("snapshots/what_if/**/files/*")) != set()

    # A reset deletes the state, and reads the input from another place.
    (plan,) = user.read("rollforward reset sales --query totals --to earliest --dry-run --json").json()["queries"]
    assert {"0": 0} == plan["offsets"]
    reset = "rollforward reset sales --query totals"
    user.run(f"{reset} --at {stopped.isoformat()} --yes")
    user.run("rollforward run sales --until-end")
    assert {"south": 32, "east": 8} == totals()
    user.run(f"{reset} --to earliest --yes")
    user.run("rollforward run sales --until-end")
    assert {"north": 5, "south": 34, "east": 8} == totals()
    user.run(f"{reset} --offset 0=5", answer="y\n")
    user.run("rollforward run sales --until-end")
    assert {"south": 32} == totals()

    # A new pipeline reads the orders, without the corrected one. When Kafka has deleted them, the archive has them.
    user.run("rollforward init jobs")
    Path("jobs/pipelines.toml").write_text('[totals]\nfile = "totals.sql"\n')
    user.run("rollforward apply jobs")
    user.run("rollforward start totals")
    user.await_equal({"north": 5, "south": 34, "east": 8}, lambda: totals("totals-shops"))
    user.run("rollforward stop totals")
    user.run("rollforward archive sales")
    delete_records(broker, "orders")
    user.run("rollforward deploy jobs/totals.sql --pipeline rebuilt")
    user.run("rollforward bootstrap rebuilt", answer="y\n")
    user.await_equal(totals("totals-shops"), lambda: totals("rebuilt-shops"))
    user.run("rollforward stop rebuilt")

    # A revert can skip revisions. Revision 2 is the one without the south.
    edit("sales.sql", "'south'", "'north'")
    edit("sales.sql", "SUM(cents) AS cents", "SUM(cents) AS cents, MAX(cents) AS largest")
    assert "MAX(CENTS) counts from the switch" in user.read("rollforward deploy sales.sql -p sales --replace", code=1)
    user.run("rollforward deploy sales.sql -p sales --replace --allow-differences totals")
    user.run("rollforward revert sales --to 2")
    order("north", "tea", 1, 64)
    order("south", "tea", 1, 128)
    user.run("rollforward run sales --until-end")
    assert {"north": 64, "south": 32} == totals()

    # Someone deletes the command log, twice.
    user.run("rollforward metastore checkpoint")
    user.run("rollforward metastore backup metastore.backup")
    for restore in ("rollforward metastore restore metastore.backup", "rollforward metastore restore --from-here"):
        delete_topic(broker, "_rollforward_default_commands")
        assert "DEGRADED" in user.read("rollforward metastore log")
        user.run(restore, answer="y\n")
        assert "DEGRADED" not in user.read("rollforward metastore log")
    user.run("rollforward metastore rebuild --accept-loss")
    pipelines = user.poll("rollforward status --json")["pipelines"]
    assert ["rebuilt", "sales", "totals"] == [each["pipeline"] for each in pipelines]

    # And a topic of a pipeline.
    delete_topic(broker, "sales-dead-letters")
    assert "sales-dead-letters" in user.read("rollforward drift", code=1)
    user.run("rollforward drift --repair")
    assert "sales-dead-letters" in topic_names(broker)
