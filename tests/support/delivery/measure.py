"""Prints timings of the sinks: `python -m tests.support.delivery.measure`.

They are medians of alternating rounds.
"""

import tempfile
import threading
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from statistics import median

import psutil

from ops.machine.environment import script_jars, with_spark
from pipelines.config.settings import Settings
from pipelines.delivery.callback import GuardedCallback
from pipelines.delivery.sinks import sink_of
from pipelines.tables.owner import identity_of
from pipelines.tables.writer import Writer
from tests.support.databases import POSTGRES_DRIVER, Postgres
from tests.support.script_session import start_script_session
from tests.support.sinks import NUMBERS, delivery

ROWS, WARM_UP, ROUNDS = 100_000, 3, 9


def medians(steps, rounds):
    seconds = {name: [] for name in steps}
    for number in range(WARM_UP + rounds):
        for name, step in steps.items():
            started = time.perf_counter()
            step(number)
            seconds[name].append(time.perf_counter() - started)
    return {name: median(each[WARM_UP:]) for name, each in seconds.items()}


@contextmanager
def peak_memory():
    """Prints the peak of this process, its JVM and PostgreSQL together. Shared pages count in full for each."""
    ended, sizes = threading.Event(), []

    def sample():
        while not ended.wait(0.25):
            with suppress(psutil.NoSuchProcess):
                processes = [psutil.Process(), *psutil.Process().children(recursive=True)]
                sizes.append(sum(each.memory_info().rss for each in processes))

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        yield
    finally:
        ended.set()
        sampler.join()
    print(f"peak resident memory: {max(sizes) / 2**20:,.0f} MiB")


def jdbc_rates(session, postgres):
    columns = ("id", "concat('customer-', id % 1000) customer", "id * 0.25D amount", "timestamp_seconds(id) at")
    frame = session.range(0, ROWS, 1, 2).selectExpr(*columns)

    def append(table, **options):
        return lambda rows, _: rows.write.save(format="jdbc", mode="append", dbtable=table, **postgres.jdbc, **options)

    once = GuardedCallback(append("once"), owner="p/q")
    steps = {
        "plain": lambda number: append("plain")(frame, number),
        "plain with reWriteBatchedInserts": lambda number: append("tuned", reWriteBatchedInserts=True)(frame, number),
        "exactly-once": lambda number: once.run(frame, number, identity_of("measure")),
    }
    for name, seconds in medians(steps, ROUNDS).items():
        print(f"JDBC, {name}: {ROWS / seconds:,.0f} rows/s")
    ((written,),) = postgres.sql("SELECT count(*) FROM once")
    assert ROWS * (WARM_UP + ROUNDS) == written


def fixed_costs(session, folder):
    writers = {
        "foreachBatch that collects": Writer("foreachBatch", function=lambda frame, _: frame.collect()),
        "noop": Writer("noop"),
        "parquet": Writer("parquet", {"path": str(folder / "out")}),
    }
    sinks = {name: sink_of(session, NUMBERS, writer, owner="p/q") for name, writer in writers.items()}
    steps = {name: lambda n, name=name: sinks[name].write(delivery(n, [1], [2], identity=name)) for name in sinks}
    for name, seconds in medians(steps, 3 * ROUNDS).items():
        print(f"batch of two rows, {name}: {seconds * 1000:.0f} ms")
    for sink in sinks.values():
        sink.close()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work, closing(Postgres()) as server:
        settings = with_spark(Settings(bootstrap_servers="unused:1"))
        spark = start_script_session(settings, "measure", Path(work), script_jars([POSTGRES_DRIVER]))
        with peak_memory():
            jdbc_rates(spark, server)
        fixed_costs(spark, Path(work))
        spark.stop()
