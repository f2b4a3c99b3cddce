"""How long people wait for the commands, for HTTP and for Dagster's runs, on a small and a large input.

    python -m tests.benchmarks.commands [chain] [s3] [preview] [service] [records] [--no-peer]

    chain     the README's three scripts with default settings, beside tuned stock Spark. Gold must end exact
    s3        the same with the tables and checkpoints on the stack's S3, and without the peer
    preview   a preview of that chain, before and after 100,000 more orders
    service   10 and then 100 SQL pipelines that are not running, of which one has 20 and then 200 revisions
    records   a running SQL pipeline with 100,000 and then a million records

CPU time is that of the whole machine, with any running drivers. `undo_chain` times a rewind. To measure another
release's commands, put its source on PYTHONPATH.
"""

import argparse
import configparser
import statistics
import tempfile
import threading
import time
import urllib.request
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
from rollforward import Client

from infra.s3 import BUCKET
from infra.stack import Stack
from ops.demo import runs
from ops.machine.environment import script_jars
from ops.machine.warm_up import warm_up
from pipelines.config.settings import Settings
from pipelines.metastore.embedded import deploy
from pipelines.metastore.registry import Registry
from tests.benchmarks import cpu
from tests.benchmarks.systems.spark_s3 import HADOOP_AWS
from tests.benchmarks.undo_chain import GOOD, LAYERS, TIMEOUT_S, TOPIC, Chain, await_gold, stock_jobs
from tests.support.sinks import DELTA
from tests.support.waiting import await_

LATENCY_ORDERS, MORE_ORDERS = 14, 100_000
SUBMIT, LAUNCHER = "org.apache.spark.deploy.SparkSubmit", "org.apache.spark.launcher.Main"
DRIVER = "pipelines.driver_process"
PREVIEW = ("deploy", "bronze.py", "-p", "bronze", "--replace", "--preview", "--downstream", "--call", "gold.revenue")
SQL = f"""CREATE STREAM orders (shop STRING, cents BIGINT) WITH (kafka_topic='{TOPIC}', value_format='json');
CREATE TABLE totals AS SELECT shop, SUM(cents) AS cents FROM orders WHERE cents > {{least}} GROUP BY shop;"""
HOURLY = SQL.format(least=0).replace("WHERE", "WINDOW TUMBLING (SIZE 1 HOUR, RETENTION 2 DAYS) WHERE")


@contextmanager
def timed(step):
    """Print the block's wall time, CPU time and number of new JVMs of Spark, as a row of a table."""
    seen, jvms, ended = set(psutil.pids()), set(), threading.Event()

    def count_jvms():
        # Spark's start script becomes its JVM.
        while not ended.wait(1):
            for pid in set(psutil.pids()) - seen - jvms:
                with suppress(psutil.Error):
                    # That script first runs a small JVM, which builds the command.
                    program, *words = psutil.Process(pid).cmdline() or [""]
                    if program.endswith("java") and SUBMIT in words and LAUNCHER not in words:
                        jvms.add(pid)

    def cpu_s():
        times = psutil.cpu_times()
        return times.user + times.nice + times.system

    threading.Thread(target=count_jvms, daemon=True).start()
    began, used = time.monotonic(), cpu_s()
    try:
        yield
    finally:
        ended.set()
    print(f"| {step} | {time.monotonic() - began:.1f} | {cpu_s() - used:.1f} | {len(jvms)} |", flush=True)


def report_latency(system, orders, folder):
    """Print the median time from an order to gold. The first two are the warm-up."""
    first, arrived = len(orders.sums), {}

    def has_all(found):
        for number in range(first, orders.sums.index(found) + 1) if found in orders.sums else ():
            arrived.setdefault(number, time.monotonic())
        return len(arrived) >= LATENCY_ORDERS

    with orders.steadily():
        await_gold("the timed orders", folder, has_all)
    await_gold("all orders", folder, lambda found: found == orders.sums[-1])
    median = statistics.median(at - orders.sent_at[number] for number, at in list(arrived.items())[2:])
    print(f"| median latency to gold, {system} | {median:.1f} | | |", flush=True)


def prepare(chain):
    # Otherwise a class archive would be made beside the timed steps.
    warm_up(Settings(), delta_jars=script_jars([DELTA]))
    chain.orders.send()
    for layer in LAYERS:
        with timed(f"`deploy` of {layer}"):
            chain.deploy(layer)


def start(chain):
    with timed("start, and an order to gold"):
        chain.start()
        chain.await_right(len(chain.orders.sums) - 1)


def refactor_bronze(chain):
    script = chain.folder / "bronze.py"
    script.write_text(script.read_text().replace(GOOD, "o.cents + 0 AS cents"))


def report_memory():
    """Print the anonymous memory of the drivers and their children."""
    drivers = (each for each in psutil.process_iter(["cmdline"]) if DRIVER in (each.info["cmdline"] or ()))
    used = sum({pid: size for each in drivers for pid, size in cpu.allocated_bytes(each.pid).items()}.values())
    print(f"| the drivers' memory, in MiB | {used / 2**20:.0f} | | |", flush=True)


def measure_chain(chain, *, has_peer):
    orders, stock = chain.orders, chain.folder.with_name("stock")
    prepare(chain)
    if has_peer:
        with stock_jobs(chain, stock) as start_stock:
            with timed("start, and an order to gold, tuned Spark"):
                start_stock()
            report_latency("tuned Spark", orders, stock)
    start(chain)
    report_latency("Rollforward", orders, chain.folder)
    report_memory()
    for _ in range(3):
        with timed("`status`, beside three drivers"):
            chain.command("status")
    refactor_bronze(chain)
    with timed("`deploy --replace` of a running script"):
        chain.command(*PREVIEW[:5])
    orders.send()
    chain.await_right(len(orders.sums) - 1)


def measure_s3(chain):
    """The stack's S3 keeps each object as a file, so gold is read through a link to its folder."""
    server, login = Stack(chain.folder / "home").s3, configparser.ConfigParser()
    login.read(server.credentials_file)
    chain.variables |= {name.upper(): value for name, value in login["default"].items()}
    (chain.folder / "lake").symlink_to(server.home / "data" / BUCKET / "lake")
    s3a = {"endpoint": server.endpoint, "endpoint.region": "us-east-1", "path.style.access": "true"}
    options = "".join(f'.config("spark.hadoop.fs.s3a.{name}", "{value}")' for name, value in s3a.items())
    changes = {
        DELTA: f"{DELTA},{HADOOP_AWS}",
        ".getOrCreate()": f"{options}.getOrCreate()",
        "os.path.abspath(": "(",
        '"lake/': f'"s3a://{BUCKET}/lake/',
    }
    for script in chain.folder.glob("*.py"):
        for old, new in changes.items():
            script.write_text(script.read_text().replace(old, new))
    chain.gold = f"s3a://{BUCKET}/lake/gold"
    script_jars([DELTA, HADOOP_AWS])
    measure_chain(chain, has_peer=False)


def measure_preview(chain):
    orders = chain.orders

    def preview(step):
        for _ in range(5):
            orders.send()
            chain.await_right(len(orders.sums) - 1)
        with timed(step):
            chain.command(*PREVIEW)

    prepare(chain)
    start(chain)
    refactor_bronze(chain)
    preview("`deploy --preview` of the chain")
    orders.send_many(MORE_ORDERS)
    chain.await_right(len(orders.sums) - 1)
    # A stop leaves a restore point after those orders.
    for layer in LAYERS:
        chain.command("stop", layer)
    chain.start()
    preview(f"the same after {MORE_ORDERS:,} more orders")


def run_job(stack, job, op, **config):
    launched = runs.launch(stack.dagster_url, job, {"ops": {op: {"config": config}}})

    def ended():
        return [each for each in runs.all_runs(stack.dagster_url) if each.run_id == launched and each.is_finished]

    assert runs.SUCCESS == await_("the run", ended, TIMEOUT_S, every_s=0.5)[0].status


def measure_service(chain):
    home = chain.folder / "home"
    chain.command("up")
    stack, file = Stack(home).status(), chain.folder / "totals.sql"
    settings = Settings(home=home, bootstrap_servers=stack.bootstrap_servers)
    headers = {"Authorization": f"Bearer {(home / 'api-token').read_text().strip()}"}

    for count in (10, 100):
        with closing(Registry(settings.metastore)) as registry:
            for name in {f"p{number}" for number in range(count)} - set(registry.pipeline_names()):
                deploy(SQL.format(least=0), name, settings, registry)
            while (revision := registry.pipeline("p0").revision) < 2 * count:
                deploy(SQL.format(least=revision), "p0", settings, registry, replaces=True)
        file.write_text(SQL.format(least=-count))
        commands = [
            "deploy totals.sql -p p0 --replace",
            "status",
            "status p0",
            "top --json",
            "doctor",
            "drift",
            "diff p0",
        ]
        commands += [
            "dead-letters p0",
            "snapshots list p0",
            "revert p0 --dry-run",
            "rescale p0 --tasks 2 --dry-run",
            "stop p0",
        ]
        for command in commands:
            with timed(f"`{command}`, {count} pipelines"):
                chain.command(*command.split())
        for path in ("/status", "/metrics", "/pipelines/p0/report"):
            with timed(f"HTTP `{path}`, {count} pipelines"):
                urllib.request.urlopen(urllib.request.Request(stack.api_url + path, headers=headers)).read()
        with timed(f"the status page, {count} pipelines"):
            urllib.request.urlopen(stack.dagster_url).read()
        for job, op in (("stop_pipeline", "stop"), ("revert_pipeline", "revert")):
            with timed(f"Dagster's `{job}`, {count} pipelines"):
                run_job(stack, job, op, pipeline="p0")


def measure_records(chain):
    """Each tenth record has a new key."""
    chain.command("up")
    stack = Stack(chain.folder / "home").status()
    client = Client(stack.api_url, (chain.folder / "home" / "api-token").read_text())
    hour = datetime.now(UTC).replace(minute=0, second=0, microsecond=0)
    start, end = hour, hour + timedelta(hours=2)
    for count in (100_000, 1_000_000):
        name, numbers = f"r{count}", np.arange(count)
        table = pa.table({"shop": (numbers % (count // 10)).astype(str), "cents": numbers + 1})
        pq.write_table(table, chain.folder / "orders.parquet")
        (chain.folder / "totals.sql").write_text(HOURLY.replace(TOPIC, f"orders-{name}"))
        commands = (
            f"produce orders-{name} orders.parquet",
            f"deploy totals.sql -p {name}",
            f"run {name} --until-end",
            f"start {name}",
            f"query {name}.totals --key 7",
            f"query {name}.totals --all --json",
            f"logs {name}",
            f"snapshot {name}",
            f"verify {name}",
            f"backfill {name} --from {start:%FT%R} --to {end:%FT%R}",
            f"clone {name} --as copy_{name} --stopped",
            f"rewind {name} --at -1 --dry-run",
            f"recover {name} --dry-run",
        )
        for command in commands:
            with timed(f"`{command}`"):
                chain.command(*command.split())
        with timed(f"HTTP, the whole table of {name}"):
            assert count * (count + 1) // 2 == sum(client.read_arrow(name, "totals")["CENTS"].to_pylist())
        with timed(f"HTTP, a backfill of {name}"):
            client.backfill(name, start, end)
        with timed(f"Dagster's `backfill_pipeline` of {name}"):
            times = {"start": start.isoformat(), "end": end.isoformat()}
            run_job(stack, "backfill_pipeline", "backfill", pipeline=name, query="totals", **times)
        for command in (f"stop {name}", f"reset {name} --to earliest --dry-run", f"drop {name} --yes"):
            with timed(f"`{command}`"):
                chain.command(*command.split())


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("part", nargs="*", choices=("chain", "s3", "preview", "service", "records"))
    parser.add_argument("--no-peer", action="store_true", help="leave out stock Spark")
    options = parser.parse_args()
    parts = {
        "chain": partial(measure_chain, has_peer=not options.no_peer),
        "s3": measure_s3,
        "preview": measure_preview,
        "service": measure_service,
        "records": measure_records,
    }
    print("| step | seconds | CPU seconds | JVMs started |\n|---|---:|---:|---:|")
    for part in options.part or parts:
        with tempfile.TemporaryDirectory(prefix="bench-commands-") as folder:
            chain = Chain(Path(folder, "ours"))
            try:
                parts[part](chain)
            finally:
                chain.command("down", "--wipe")


if __name__ == "__main__":
    main()
