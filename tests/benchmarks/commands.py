"""How long people wait for the commands, for HTTP and for Dagster's runs, on a small and a large input.

    python -m tests.benchmarks.commands [chain] [service]

    chain     the README's three scripts with default settings, beside tuned stock Spark. Gold must end exact
    service   10 and then 100 SQL pipelines that are not running, of which one has 20 and then 200 revisions

CPU time is that of the whole machine, with any running drivers. `undo_chain` times a rewind.
"""

import argparse
import statistics
import tempfile
import threading
import time
import urllib.request
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import psutil

from infra.stack import Stack
from ops.demo import runs
from ops.machine.environment import script_jars
from ops.machine.warm_up import warm_up
from pipelines.config.settings import Settings
from pipelines.metastore.embedded import deploy
from pipelines.metastore.registry import Registry
from tests.benchmarks.undo_chain import GOOD, LAYERS, TIMEOUT_S, TOPIC, Chain, await_gold, stock_jobs
from tests.support.sinks import DELTA
from tests.support.waiting import await_

LATENCY_ORDERS, MORE_ORDERS = 14, 100_000
SUBMIT, LAUNCHER = "org.apache.spark.deploy.SparkSubmit", "org.apache.spark.launcher.Main"
PREVIEW = ("deploy", "bronze.py", "-p", "bronze", "--replace", "--preview", "--downstream", "--call", "gold.revenue")
SQL = f"""CREATE STREAM orders (shop STRING, cents BIGINT) WITH (kafka_topic='{TOPIC}', value_format='json');
CREATE TABLE totals AS SELECT shop, SUM(cents) AS cents FROM orders WHERE cents > {{least}} GROUP BY shop;"""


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


def measure_chain(chain):
    orders, stock = chain.orders, chain.folder.with_name("stock")
    # Otherwise a class archive would be made beside the timed steps.
    warm_up(Settings(), delta_jars=script_jars([DELTA]))
    orders.send()
    for layer in LAYERS:
        with timed(f"`deploy` of {layer}"):
            chain.deploy(layer)
    with stock_jobs(chain, stock) as start:
        with timed("start, and an order to gold, tuned Spark"):
            start()
        report_latency("tuned Spark", orders, stock)
    with timed("start, and an order to gold"):
        chain.start()
        chain.await_right(len(orders.sums) - 1)
    report_latency("Rollforward", orders, chain.folder)
    with timed("`status`, beside three drivers"):
        chain.command("status")

    script = chain.folder / "bronze.py"
    script.write_text(script.read_text().replace(GOOD, "o.cents + 0 AS cents"))
    with timed("`deploy --preview` of the chain"):
        chain.command(*PREVIEW)
    orders.send_many(MORE_ORDERS)
    chain.await_right(len(orders.sums) - 1)
    # A stop leaves a restore point after those orders.
    for layer in LAYERS:
        chain.command("stop", layer)
    chain.start()
    for _ in range(5):
        orders.send()
        chain.await_right(len(orders.sums) - 1)
    with timed(f"the same after {MORE_ORDERS:,} more orders"):
        chain.command(*PREVIEW)
    with timed("`deploy --replace` of a running script"):
        chain.command(*PREVIEW[:5])
    orders.send()
    chain.await_right(len(orders.sums) - 1)


def measure_service(chain):
    home = chain.folder / "home"
    chain.command("up")
    stack, file = Stack(home).status(), chain.folder / "totals.sql"
    settings = Settings(home=home, bootstrap_servers=stack.bootstrap_servers)
    headers = {"Authorization": f"Bearer {(home / 'api-token').read_text().strip()}"}

    def run(job, op, **config):
        launched = runs.launch(stack.dagster_url, job, {"ops": {op: {"config": {"pipeline": "p0", **config}}}})

        def ended():
            return [each for each in runs.all_runs(stack.dagster_url) if each.run_id == launched and each.is_finished]

        assert runs.SUCCESS == await_("the run", ended, TIMEOUT_S, every_s=0.5)[0].status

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
                run(job, op)


def main():
    parts = {"chain": measure_chain, "service": measure_service}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("part", nargs="*", choices=parts)
    print("| step | seconds | CPU seconds | JVMs started |\n|---|---:|---:|---:|")
    for part in parser.parse_args().part or parts:
        with tempfile.TemporaryDirectory(prefix="bench-commands-") as folder:
            chain = Chain(Path(folder, "ours"))
            try:
                parts[part](chain)
            finally:
                chain.command("down", "--wipe")


if __name__ == "__main__":
    main()
