"""How long the undo of a bug in the README's chain takes, beside the start of its three jobs on stock Spark.

    python -m tests.benchmarks.undo_chain --commits 5000

The jobs are those of docs/examples/lakehouse. They run with default settings, and get an order every five seconds.

    start         tuned stock Spark starts the three jobs at once, and brings an order to gold
    preview       `rewind --dry-run` of a bad revision of bronze, whose rows have reached gold
    undo          `rewind --yes`, until gold has the right sums of all orders from before that command
    long preview  the same preview of another bad revision, after each table's log has got `--commits` more commits
"""

import argparse
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import confluent_kafka as ck
import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import DeltaTable

from infra.java import find_java
from infra.stack import Stack
from ops.machine.environment import cache_folder, script_jars
from ops.machine.warm_up import warm_up
from pipelines.config.settings import Settings
from tests.benchmarks import topics
from tests.benchmarks.rounds import tell
from tests.benchmarks.systems.spark import HEAP
from tests.benchmarks.systems.spark_tuned import TUNING
from tests.support.delivery.delta_reader import read_delta
from tests.support.sinks import DELTA
from tests.support.waiting import await_

EXAMPLE = Path(__file__).parents[2] / "docs" / "examples" / "lakehouse"
LAYERS = ("bronze", "silver", "gold")
TOPIC, SHOPS = "shop-orders", ("north", "south", "west")
INTERVAL_S, TIMEOUT_S = 5.0, 900.0
GOOD, BAD = "o.cents AS cents", "o.cents * 100 AS cents"


class Orders:
    """Sends orders. `sums` has the right content of gold after each, and `sent_at` the monotonic time of each."""

    def __init__(self, bootstrap):
        self.sums, self.sent_at = [Counter()], {}
        self._producer = ck.Producer({"bootstrap.servers": bootstrap, "queue.buffering.max.messages": 0})

    def send(self):
        number = len(self.sums)
        order = {"order_id": str(number), "shop": SHOPS[number % len(SHOPS)], "cents": 100 + number}
        self.sums.append(self.sums[-1] + Counter({order["shop"]: order["cents"]}))
        self.sent_at[number] = time.monotonic()
        self._producer.produce(TOPIC, json.dumps(order))
        self._producer.flush()

    def send_many(self, count):
        """Send orders that together have one entry of `sums`."""
        number = len(self.sums)
        self.sums.append(self.sums[-1] + Counter({SHOPS[0]: count}))
        for each in range(count):
            self._producer.produce(TOPIC, json.dumps({"order_id": f"{number}-{each}", "shop": SHOPS[0], "cents": 1}))
            self._producer.poll(0)
        self._producer.flush()

    @contextmanager
    def steadily(self) -> Iterator[None]:
        ended = threading.Event()

        def send():
            while not ended.wait(INTERVAL_S):
                self.send()

        sender = threading.Thread(target=send)
        sender.start()
        try:
            yield
        finally:
            ended.set()
            sender.join()


def revenue(folder):
    return Counter({row["shop"]: row["cents"] for row in read_delta(folder / "lake" / "gold").to_pylist()})


def await_gold(what, folder, is_wanted):
    """Gold is read only after a commit, so that the wait takes no CPU time from the jobs."""
    log, seen = folder / "lake" / "gold" / "_delta_log", None

    def is_there():
        nonlocal seen
        return seen != (seen := log.stat().st_mtime_ns) and is_wanted(revenue(folder))

    await_(what, is_there, TIMEOUT_S, every_s=0.2)


class Chain:
    """The three pipelines, on a local stack in `folder`."""

    def __init__(self, folder):
        self.folder = shutil.copytree(EXAMPLE, folder)
        self.variables = {**os.environ, "ROLLFORWARD_HOME": str(folder / "home")}
        self.command("up", "--no-dagster")
        self.bootstrap = self.variables["BROKER"] = Stack(folder / "home").status().bootstrap_servers
        topics.create(self.bootstrap, TOPIC, partitions=2)
        self.orders, self.gold = Orders(self.bootstrap), "lake/gold"

    def command(self, *words):
        """Returns its seconds."""
        began = time.monotonic()
        command = [sys.executable, "-m", "ops.cli.main", *words]
        done = subprocess.run(command, cwd=self.folder, env=self.variables, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(f"{shlex.join(words)} has failed\n{done.stdout}{done.stderr}")
        tell(
            f"{time.monotonic() - began:.1f} s for {shlex.join(words)}\n{done.stderr if words[0] == 'rewind' else ''}".strip()
        )
        return time.monotonic() - began

    def deploy(self, *layers):
        for layer in layers:
            self.command(
                "deploy", f"{layer}.py", "-p", layer, *(["--writes", f"revenue={self.gold}"] * (layer == "gold"))
            )

    def start(self):
        for layer in LAYERS:
            self.command("start", layer)

    def await_right(self, count):
        """Wait until gold has the right sums of at least this many orders."""
        await_gold(f"{count} right orders in gold", self.folder, lambda found: found in self.orders.sums[count:])

    def replace_bronze(self):
        script = self.folder / "bronze.py"
        good = script.read_text()
        script.write_text(good.replace(GOOD, BAD))
        self.command("deploy", "bronze.py", "-p", "bronze", "--replace")
        script.write_text(good)

    def await_bug(self):
        await_gold("the bug in gold", self.folder, lambda found: found not in self.orders.sums)

    def rewind(self, revision, flag):
        return self.command("rewind", "bronze", "--before-revision", str(revision), "--revert", "--downstream", flag)


@contextmanager
def stock_jobs(chain, folder):
    """Gives a function that starts the jobs on stock Spark, and returns the seconds until gold is right.

    The jobs get copies of the chain's empty tables, and their jars are resolved before the clock starts.
    """
    shutil.copytree(EXAMPLE, folder)
    shutil.copytree(chain.folder / "lake", folder / "lake")
    common = folder / "common.py"
    common.write_text(common.read_text().replace("spark.jars.packages", "spark.unused"))
    java, paths = find_java(cache_folder()), os.pathsep.join(map(str, script_jars([DELTA])))
    conf = {**TUNING, "spark.ui.enabled": "false", "spark.log.level": "ERROR"}
    options = ["--master", "local[2]", "--driver-memory", HEAP, "--driver-class-path", paths]
    options += [word for name, value in conf.items() for word in ("--conf", f"{name}={value}")]
    variables = {
        **os.environ,
        "BROKER": chain.bootstrap,
        "JAVA_HOME": str(java.home),
        "PYSPARK_PYTHON": sys.executable,
        "PYSPARK_SUBMIT_ARGS": shlex.join([*options, "pyspark-shell"]),
        "PYTHONPATH": paths,
        "SPARK_LOCAL_IP": "127.0.0.1",
    }

    def start():
        log, began = stack.enter_context((folder / "jobs.log").open("w")), time.monotonic()
        for layer in LAYERS:
            job = subprocess.Popen(
                [sys.executable, f"{layer}.py"], cwd=folder, env=variables, stdout=log, stderr=log, process_group=0
            )
            stack.callback(_kill, job)
        await_gold("an order in stock Spark's gold", folder, lambda found: found == chain.orders.sums[-1])
        return time.monotonic() - began

    with ExitStack() as stack:
        yield start


def _kill(job):
    os.killpg(job.pid, signal.SIGKILL)
    job.wait()


def lengthen_log(table, count):
    """Add commits like the newest one, each with an empty file. Like a MERGE, it then removes the one before."""
    log = table / "_delta_log"
    newest = max(log.glob("[0-9]*.json"))
    actions = [json.loads(line) for line in newest.read_text().splitlines()]
    kept = [each for each in actions if "commitInfo" in each or "txn" in each]
    replaces, before = kept[0]["commitInfo"]["operation"] == "MERGE", None
    empty = table / "_empty"
    pq.write_table(pa.schema(DeltaTable(table).schema().to_arrow()).empty_table(), empty)
    for version in range(int(newest.stem) + 1, int(newest.stem) + 1 + count):
        file = {"path": f"part-{uuid.uuid4()}.parquet", "partitionValues": {}, "dataChange": True}
        file["size"] = empty.stat().st_size
        (table / file["path"]).hardlink_to(empty)
        added = {"add": {**file, "modificationTime": int(time.time() * 1000), "stats": '{"numRecords":0}'}}
        removed = [{"remove": {**before, "deletionTimestamp": int(time.time() * 1000)}}] if replaces and before else []
        (log / f"{version:020}.json").write_text("\n".join(map(json.dumps, [*kept, added, *removed])))
        before = file
    DeltaTable(table).create_checkpoint()


def measure(chain, commits):
    """The seconds of each step."""
    orders = chain.orders
    orders.send()
    chain.deploy(*LAYERS)
    # Otherwise a class archive would be made beside the timed steps.
    warm_up(Settings(), delta_jars=script_jars([DELTA]))
    with stock_jobs(chain, chain.folder.with_name("stock")) as start:
        found = {"start": start()}
    tell(f"{found['start']:.1f} s for stock Spark's start")
    with orders.steadily():
        chain.start()
        chain.await_right(len(orders.sums))
        chain.replace_bronze()
        chain.await_bug()
        found["preview"] = chain.rewind(2, "--dry-run")
        began, sent = time.monotonic(), len(orders.sums) - 1
        chain.rewind(2, "--yes")
        chain.await_right(sent)
        found["undo"] = time.monotonic() - began
    chain.await_right(len(orders.sums) - 1)
    if commits:
        for layer in LAYERS:
            chain.command("stop", layer)
            lengthen_log(chain.folder / "lake" / layer, commits)
        # Each query gets a restore point after those commits.
        orders.send()
        for layer in LAYERS:
            chain.command("run", layer, "--until-end")
        chain.replace_bronze()
        with orders.steadily():
            chain.start()
            chain.await_bug()
            found["long preview"] = chain.rewind(4, "--dry-run")
    return found


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--commits", type=int, default=5000, help="0 leaves out the long preview")
    commits = parser.parse_args().commits
    with tempfile.TemporaryDirectory(prefix="bench-undo-") as folder:
        chain = Chain(Path(folder, "ours"))
        try:
            found = measure(chain, commits)
        finally:
            chain.command("down", "--wipe")
    for name, seconds in found.items():
        print(f"{name}: {seconds:.1f} s, {seconds / found['start']:.2f} starts")


if __name__ == "__main__":
    main()
