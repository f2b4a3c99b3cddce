"""Scripts that use the API of a running query, and the two engines to run them on, in one JVM and on the same topics.

A script is a function of a `Run`. It returns what it has seen, without the values that differ from run to run.
"""

import ast
import json
import re
import uuid
from contextlib import contextmanager
from datetime import UTC, date, datetime
from decimal import Decimal

from confluent_kafka import Producer
from pyspark.sql import Row
from pyspark.sql import functions as F
from pyspark.sql.streaming import StatefulProcessor, StreamingQueryListener
from pyspark.sql.streaming.state import GroupStateTimeout

from pipelines.metastore.embedded import execute
from pipelines.metastore.registry import Registry
from pipelines.metastore.statement import Job, deploy_job
from pipelines.script_runtime.hosting.intercept import intercept_queries
from pipelines.script_runtime.queries.launcher import Launcher
from pipelines.script_runtime.queries.live import Queries
from pipelines.scripts.deployment.definition import Script
from pipelines.scripts.deployment.variables import Secrets
from pipelines.spark_compat import LINE
from statestore.kafka.admin import Admin
from tests.support.chains import services_of
from tests.support.waiting import await_

WAIT_S = 120
IDLE_INTERVAL = "spark.sql.streaming.noDataProgressEventInterval"
_START_S = 1_767_225_600
# Shop, minute and amount. With 8 offsets per trigger, the third trigger has a late record and a duplicate.
ORDERS = [("abc"[n % 3], 2 * n, n + 1) for n in range(16)] + [("a", 1, 50), ("b", 40, 60), ("b", 40, 60), ("c", 45, 70)]
PAYMENTS = [("abc"[n % 3], 4 * n + 1, n) for n in range(11)]


def send(settings, topic, records, partitions=(0, 1)):
    producer = Producer({"bootstrap.servers": settings.bootstrap_servers})
    for number, (shop, minute, amount) in enumerate(records):
        value = json.dumps({"shop": shop, "at": _START_S + 60 * minute, "amount": amount})
        producer.produce(topic, value, partition=partitions[number % len(partitions)])
    assert 0 == producer.flush(WAIT_S)


def with_input(settings):
    """Create and fill the topics that the scripts read. Returns the first part of their names."""
    prefix = f"api_{uuid.uuid4().hex[:8]}"
    for name, records in (("orders", ORDERS), ("payments", PAYMENTS)):
        Admin(settings.kafka_config()).create(f"{prefix}-{name}", partitions=2, settings={})
        send(settings, f"{prefix}-{name}", records)
    return prefix


class Events(StreamingQueryListener):
    def __init__(self):
        self.started, self.progress, self.idle, self.terminated = [], [], [], []

    def onQueryStarted(self, event):
        self.started.append(event)

    def onQueryProgress(self, event):
        self.progress.append(event.progress)

    def onQueryIdle(self, event):
        self.idle.append(event)

    def onQueryTerminated(self, event):
        self.terminated.append(event)


class Run:
    """What a script is given. The topics `<topics>-orders` and `<topics>-payments` exist, and are only read."""

    def __init__(self, spark, settings, name, topics, folder):
        self.spark, self.settings, self.name, self.topics, self.folder = spark, settings, name, topics, folder
        self.kafka = {"kafka.bootstrap.servers": settings.bootstrap_servers}
        self.admin = Admin(settings.kafka_config())

    def read(self, topic, limit=8):
        options = {"subscribe": topic, "startingOffsets": "earliest", "maxOffsetsPerTrigger": limit}
        return self.spark.readStream.format("kafka").load(**self.kafka, **options)

    def orders(self, topic="orders", limit=8):
        return parsed(self.read(f"{self.topics}-{topic}", limit))

    def writer(self, frame, name, mode="append"):
        self.admin.create(f"{self.name}-{name}", partitions=1, settings={})
        writer = frame.select(F.to_json(F.struct("*")).alias("value")).writeStream.format("kafka").outputMode(mode)
        options = {"topic": f"{self.name}-{name}", "checkpointLocation": str(self.folder / name)}
        return writer.queryName(name).options(**self.kafka, **options)

    def written(self, name):
        frame = self.spark.read.format("kafka").load(**self.kafka, subscribe=f"{self.name}-{name}")
        return sorted(row.value.decode() for row in frame.collect())

    @contextmanager
    def listening(self):
        self.spark.streams.addListener(events := Events())
        try:
            yield events
        finally:
            self.spark.streams.removeListener(events)

    def reports(self, frame, name, mode="append"):
        """Run a query to the end of its input. Returns its reports, as the query and as a listener show them."""
        with self.listening() as events:
            query = self.writer(frame, name, mode).trigger(availableNow=True).start()
            assert query.awaitTermination(WAIT_S)
            await_("the last event", lambda: any(str(each.runId) == query.runId for each in events.terminated))
        executed = [each for each in query.recentProgress if "addBatch" in each.durationMs]
        heard = [each for each in events.progress if str(each.runId) == query.runId]
        return {"recent": list(map(comparable, executed)), "heard": list(map(comparable, heard))}


def parsed(records):
    fields = records.select(F.from_json(F.col("value").cast("string"), "shop string, at long, amount long").alias("r"))
    return fields.select("r.shop", F.timestamp_seconds("r.at").alias("ts"), "r.amount")


def comparable(progress):
    """A progress report without times, rates and sizes, of which only the presence is kept."""
    fields = json.loads(progress.json)
    sources = [
        {
            "fields": sorted(raw),
            "description": re.sub(r"\[\w+(-spark)?-", "[", each.description),
            "offsets": [_offsets(text) for text in (each.startOffset, each.endOffset, each.latestOffset)],
            "numInputRows": each.numInputRows,
            "metrics": each.metrics,
        }
        for each, raw in zip(progress.sources, fields["sources"], strict=True)
    ]
    counts = ("operatorName", "numRowsTotal", "numRowsUpdated", "numRowsRemoved", "numRowsDroppedByWatermark")
    return {
        "fields": sorted(fields),
        "name": progress.name,
        "batchId": progress.batchId,
        "numInputRows": progress.numInputRows,
        "durationMs": sorted(progress.durationMs),
        "eventTime": progress.eventTime,
        "sources": sources,
        "stateOperators": [{name: each[name] for name in counts} for each in progress.stateOperators],
        "numOutputRows": progress.sink.numOutputRows,
        "observedMetrics": {name: row.asDict() for name, row in progress.observedMetrics.items()},
    }


def _offsets(text):
    # Spark 4.1 gives a dictionary's repr instead of JSON.
    found = ast.literal_eval(text) if text[0] == "{" else None
    return text if found is None else {topic.rpartition("-")[2]: each for topic, each in found.items()}


def error_of(call):
    try:
        return call()
    except Exception as error:
        return type(error).__name__, getattr(error, "getCondition", lambda: None)()


@contextmanager
def on_the_engine(run):
    """Within the block, the driver's own launcher starts the queries."""
    services, registry, queries = services_of(run.settings, run.name), Registry(run.settings.metastore), Queries()
    services.servers.launch()
    execute(deploy_job(run.name, Job(Script("job.py", "0" * 64, tasks=2).to_json(), ())), run.settings)
    row = registry.pipeline(run.name)
    arguments = (registry, services, queries, Secrets(), [], lambda _done: None)
    launcher = Launcher(row, Script.from_json(row.script), *arguments, ignores_intervals=False)
    try:
        with intercept_queries(queries, launcher.start, lambda _options: None):
            yield
        assert {"rollforward"} == {query.record.engine for query in queries.all().values()}
    finally:
        queries.stop_all()
        launcher.writes.close(WAIT_S)
        launcher.checkpoints.close(WAIT_S)
        services.servers.close()
        registry.close()


# The scripts.


def windows(run):
    """Observes the records, the rows before a filter, and the results of an aggregate."""
    records = run.read(f"{run.topics}-orders").observe("records", F.count("*").alias("n"), F.max("offset").alias("at"))
    price = (F.col("amount") / 4).cast("decimal(10, 2)")
    orders = parsed(records).withWatermark("ts", "5 minutes")
    orders = orders.observe("orders", F.sum(price).alias("sum"), F.min("ts"), (F.avg("amount") * 2).alias("twice"))
    shops = F.sort_array(F.collect_set("shop")).alias("shops")
    large = orders.where("amount > 2").observe("large", shops, F.count_if(F.col("amount") > 9).alias("over"))
    totals = large.groupBy(F.window("ts", "10 minutes"), "shop").agg(F.sum("amount").alias("total"))
    totals = totals.observe("totals", F.count("*").alias("n"), F.sum("total").alias("total"))
    return run.reports(totals.where("total > 5"), "windows") | {"rows": run.written("windows")}


def updates(run):
    orders = run.orders().withWatermark("ts", "5 minutes")
    totals = orders.groupBy(F.window("ts", "20 minutes"), "shop").agg(F.sum("amount"))
    return run.reports(totals, "updates", "update")


def joined(run):
    orders = run.orders().withWatermark("ts", "5 minutes").dropDuplicates(["shop", "ts"])
    payments = run.orders("payments", 4).toDF("payer", "paid", "sum").withWatermark("paid", "5 minutes")
    pairs = orders.join(payments, F.expr("shop = payer AND paid BETWEEN ts AND ts + INTERVAL 6 MINUTES"))
    return run.reports(pairs.observe("pairs", F.count("*").alias("n")), "joined")


def sessions(run):
    orders = run.orders().withWatermark("ts", "5 minutes")
    return run.reports(orders.groupBy("shop", F.session_window("ts", "7 minutes")).count(), "sessions")


def first_rows(run):
    orders = run.orders().withWatermark("ts", "5 minutes").dropDuplicatesWithinWatermark(["amount"])
    return run.reports(orders.select(F.lit(1)).limit(10), "first_rows")


def united(run):
    """Reads one observed source twice, with a Python function between two observations."""
    orders = run.orders().observe("orders", F.count("*").alias("n"))
    doubled = orders.withColumn("amount", F.udf(lambda amount: 2 * amount, "long")("amount"))
    both = orders.union(doubled).observe("both", F.sum("amount").alias("sum"), F.median("amount").alias("median"))
    return run.reports(both.groupBy("shop").count().orderBy("shop"), "united", "complete")


def group_state(run):
    def count(key, frames, state):
        import pandas as pd

        seen = [state.exists, state.getOption, state.hasTimedOut, state.getCurrentWatermarkMs()]
        total = sum(map(len, frames)) + (state.get[0] if state.exists else 0)
        if state.hasTimedOut:
            state.remove()
        else:
            state.update((total,))
            state.setTimeoutTimestamp(state.getCurrentWatermarkMs() + 60_000)
        seen += [state.oldTimeoutTimestamp, state.getCurrentProcessingTimeMs() > 0, state.exists]
        yield pd.DataFrame({"seen": [repr([key, *seen])]})

    groups = run.orders().withWatermark("ts", "5 minutes").groupBy("shop")
    counts = groups.applyInPandasWithState(count, "seen string", "n long", "update", "EventTimeTimeout")
    return run.reports(counts, "groups", "update") | {"rows": run.written("groups")}


def group_timeouts(run):
    """What the two other kinds of timeout allow."""

    def attempt(_key, _frames, state):
        import pandas as pd

        state.update((1,))
        calls = (
            lambda: state.setTimeoutDuration(10**9),
            lambda: state.setTimeoutTimestamp(1),
            state.getCurrentWatermarkMs,
        )
        seen = []
        for call in calls:
            try:
                seen.append(call())
            except RuntimeError as error:
                seen.append(error.getCondition())
        yield pd.DataFrame({"seen": [repr(seen)]})

    groups = run.orders(limit=100).groupBy("shop")
    for name, timeout in (("none", GroupStateTimeout.NoTimeout), ("timed", GroupStateTimeout.ProcessingTimeTimeout)):
        seen = groups.applyInPandasWithState(attempt, "seen string", "n long", "update", timeout)
        assert run.writer(seen, name, "update").trigger(once=True).start().awaitTermination(WAIT_S)
    return {name: run.written(name) for name in ("none", "timed")}


def processor(run):
    # Spark 4.1 fails on a Row inside a state value.
    takes_nested_rows = LINE >= (4, 2)

    class Members(StatefulProcessor):
        def init(self, handle):
            self.handle = handle
            handle.deleteIfExists("absent")
            handle.deleteIfExists("brief")
            self.brief = handle.getValueState("brief", "n long")
            self.value = handle.getValueState("value", "n long, at timestamp, day date, raw binary, sum decimal(5, 2)")
            self.list = handle.getListState("list", "n long")
            self.map = handle.getMapState("map", "odd boolean", "hits long, last struct<n: long>")

        def handleInputRows(self, key, rows, timerValues):
            amounts = sorted(row.amount for row in rows)
            value, items, entries = self.value, self.list, self.map
            seen = [key, self.brief.get(), value.exists(), value.get(), items.exists(), list(items.get())]
            seen += [entries.exists(), entries.containsKey((True,)), entries.getValue((True,))]
            seen += [sorted(entries.iterator()), sorted(entries.keys()), sorted(entries.values())]
            seen += [sorted(self.handle.listTimers()), timerValues.getCurrentWatermarkInMs()]
            seen += [timerValues.getCurrentProcessingTimeInMs() > 0]
            self.brief.update((1,))
            value.update((amounts[0], datetime(2026, 1, 2, 3, tzinfo=UTC), date(2026, 1, 2), b"x", Decimal("1.5")))
            items.put([(amounts[0],), (0,)])
            items.appendValue((1,))
            items.appendList([(2,), (3,)])
            for amount in amounts:
                before = entries.getValue((amount % 2 == 1,))
                last = Row(n=amount) if takes_nested_rows else (amount,)
                entries.updateValue((amount % 2 == 1,), (before.hits + 1 if before else 1, last))
            entries.removeKey((False,))
            for minutes in (15, 16, 90):
                self.handle.registerTimer(1000 * (_START_S + 60 * minutes) + amounts[0])
            self.handle.deleteTimer(1000 * (_START_S + 60 * 16) + amounts[0])
            yield Row(seen=repr(seen))

        def handleExpiredTimer(self, key, timerValues, expiredTimerInfo):
            if key == ("a",):
                for state in (self.value, self.list, self.map):
                    state.clear()
            yield Row(seen=repr([key, expiredTimerInfo.getExpiryTimeInMs(), self.value.exists(), self.map.exists()]))

    groups = run.orders().withWatermark("ts", "5 minutes").groupBy("shop")
    seen = groups.transformWithState(Members(), "seen string", "update", "EventTime")
    return run.reports(seen, "processor", "update") | {"rows": run.written("processor")}


def draining(run):
    """Stops its query as soon as the status shows neither a trigger nor data."""
    query = run.writer(run.orders(), "draining").trigger(processingTime="2 seconds").start()
    between = set()

    def is_idle():
        status = query.status
        if not status["isTriggerActive"] and status["isDataAvailable"]:
            between.add(status["message"])
        # Spark shows such a status for an instant when a trigger starts.
        return not (status["isDataAvailable"] or status["isTriggerActive"] or "Initializing" in status["message"])

    await_("the end of the input", is_idle, WAIT_S)
    query.stop()
    return {"rows": len(run.written("draining")), "waits": "Waiting for next trigger" in between, "end": query.status}


def idling(run):
    """Uses the manager and a query that has run out of input, whose topic then gains a partition."""
    spark, topic, seen = run.spark, f"{run.name}-growing", {}
    run.admin.create(topic, partitions=1, settings={})
    send(run.settings, topic, ORDERS[:3], partitions=(0,))
    orders = parsed(run.read(topic)).observe("orders", F.count("*")).withWatermark("ts", "5 minutes")
    spark.streams.resetTerminated()
    spark.conf.set(IDLE_INTERVAL, "200ms")
    with run.listening() as events:
        query = run.writer(orders.groupBy("shop").count(), "idling", "complete").start()
        spark.conf.unset(IDLE_INTERVAL)
        query.processAllAvailable()
        await_("an idle event", lambda: events.progress and events.idle, WAIT_S)
        await_("an idle report", lambda: "addBatch" not in query.lastProgress.durationMs, WAIT_S)
        seen["idle"] = comparable(query.lastProgress)
        await_("the idle status", lambda: query.status["message"] == "Waiting for data to arrive", WAIT_S)
        streams = spark.streams
        seen["active"] = [query.isActive, query.name, [each.id == query.id for each in streams.active]]
        seen["get"] = [streams.get(query.id).runId == query.runId, streams.get(query.runId), query.exception()]
        seen["bad id"] = error_of(lambda: streams.get("x"))
        for timeout in ("x", -1, 0, 0.0001, 0.01):
            waits = (streams.awaitAnyTermination, query.awaitTermination)
            seen[f"timeout {timeout}"] = [error_of(lambda: wait(timeout)) for wait in waits]  # noqa: B023
        run.admin.add_partitions(topic, 2)
        send(run.settings, topic, ORDERS[3:5], partitions=(1,))
        query.processAllAvailable()
        seen["records"] = sum(each.numInputRows for each in query.recentProgress)
        query.stop()
        await_("the last event", lambda: events.terminated, WAIT_S)
    (started,), (ended,), idle = events.started, events.terminated, events.idle[0]
    seen["ids"] = [(str(each.id), str(each.runId)) == (query.id, query.runId) for each in (started, idle, ended)]
    seen["events"] = [started.name, started.jobTags, ended.exception, ended.errorClassOnException]
    seen["times"] = started.timestamp <= idle.timestamp and len(idle.timestamp)
    seen["first"] = [each.numInputRows for each in events.progress if each.batchId == 0]
    seen["end"] = [query.isActive, query.status, streams.active, streams.get(query.id), query.processAllAvailable()]
    seen["ended"] = [query.awaitTermination(1), query.awaitTermination(), streams.awaitAnyTermination(1)]
    streams.resetTerminated()
    seen["reset"] = streams.awaitAnyTermination(0.01)
    return seen


def failing(run):
    def fail(_frame, _batch_id):
        raise ValueError("the sink is broken")

    run.spark.streams.resetTerminated()
    with run.listening() as events:
        writer = run.orders().dropDuplicates().writeStream.foreachBatch(fail).queryName("failing")
        query = writer.start(checkpointLocation=str(run.folder / "failing"))
        waits = (query.awaitTermination, query.processAllAvailable, run.spark.streams.awaitAnyTermination)
        raised = [error_of(wait) for wait in waits]
        await_("the last event", lambda: events.terminated, WAIT_S)
    error, ended, status = query.exception(), events.terminated[0], query.status
    texts = (str(error), ended.exception, status["message"])
    return {
        "raised": raised,
        "condition": ended.errorClassOnException,
        "texts": ["the sink is broken" in text for text in texts],
        "status": [status["message"][:26], status["isDataAvailable"], status["isTriggerActive"]],
    }
