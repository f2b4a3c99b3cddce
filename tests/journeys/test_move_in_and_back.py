"""The guide's job moves to Rollforward, goes back to Spark with its state, and returns.

It follows docs/guides/pyspark.md, and then the guide "Take over a Spark job's state, and give it back".
"""

import os
import shutil
import signal
from pathlib import Path

from ops.machine.environment import script_jars
from tests.journeys.topics import history, latest, send, topic_names
from tests.journeys.user import HOME, edit
from tests.support.feed import create_topic


def test_a_job_moves_in_and_back(user, broker, machine):
    def order(*shops):
        send(broker, "orders", *({"shop": shop} for shop in shops), key="shop")

    def totals():
        return {shop: int(count) for shop, count in latest(broker, "totals").items()}

    shutil.copy(Path(__file__).with_name("manual") / "job.py", ".")
    create_topic(broker, "orders", partitions=2)
    order(*["north", "south", "east"] * 4)

    # The first command, in a new home, says where the query would run. It changes nothing.
    assert not HOME.exists()
    report = user.run(f"rollforward deploy job.py --pipeline orders --dry-run -- {broker}")
    assert "runs on Rollforward" in report and "guarantee exactly-once" in report
    assert [] == user.read("rollforward status --json").json()["pipelines"]

    # The job gives the same rows on Spark and here.
    report = user.run(f"rollforward compare job.py -- {broker}")
    assert "12 records" in report and "Passed. Queries: 1 same." in report
    assert {"orders"} == {name for name in topic_names(broker) if not name.startswith("_")}

    # Deploy and start. As on Spark, this job reads only new records. "On call" has Dagster.
    user.run("rollforward up --no-dagster")
    assert "Pipeline orders is deployed." in user.run(f"rollforward deploy job.py --pipeline orders -- {broker}")
    order("north", "south", "north")
    user.run("rollforward start orders")
    user.await_equal({"north": 2, "south": 1}, totals)
    assert "orders is running." in user.read("rollforward status orders")

    # The driver is killed, and the stack restarts it.
    killed = user.status("orders")["pid"]
    order("north")
    os.kill(killed, signal.SIGKILL)
    order("south", "east")
    user.await_equal({"north": 3, "south": 2, "east": 1}, totals)
    assert user.status("orders")["pid"] not in (killed, None)

    # A replacement leaves out test orders, and keeps the counts. It also prepares the export, as the guide
    # advises for a small state: otherwise that would write Spark's 200 partitions.
    edit("job.py", "orders.groupBy", """orders.where("string(key) != 'test'").groupBy""")
    small = "--conf spark.sql.shuffle.partitions=4"
    assert "replaced by revision 2" in user.run(f"rollforward deploy job.py -p orders --replace {small} -- {broker}")
    order("test", "north")
    user.await_equal({"north": 4, "south": 2, "east": 1}, totals)

    # Back to Spark, which continues with the exported counts and offsets.
    user.run("rollforward stop orders")
    order("south", "test", "west")
    assert "Exported 3 entries" in user.run("rollforward export-state orders --query query_1 --to checkpoint")
    edit("job.py", ".start()", '.start(checkpointLocation="checkpoint")')
    shutil.copy("job.py", "until_end.py")
    edit("until_end.py", ".start(", ".trigger(availableNow=True).start(")
    connector = ",".join(map(str, script_jars()))
    user.run(f"env JAVA_HOME={machine.java_home} spark-submit --jars {connector} until_end.py {broker}")
    assert {"north": 4, "south": 3, "east": 1, "west": 1} == totals()

    # And in again, with Spark's state.
    user.run("rollforward drop orders --yes")
    order("west", "north")
    report = user.run(f"rollforward deploy job.py -p orders --start-from state --env TZ=UTC -- {broker}")
    assert "Imported 4 entries" in report
    user.run("rollforward run orders --until-end")
    assert {"north": 5, "south": 3, "east": 1, "west": 2} == totals()

    # No count was ever written twice, or went back.
    for counts in history(broker, "totals").values():
        assert sorted(set(counts), key=int) == counts
