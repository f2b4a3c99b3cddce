"""The pieces of source code that generated scripts are made of. `sides.py` defines the names in upper case."""

from dataclasses import dataclass

HEAD = """
import os, shutil
from contextlib import closing
import psycopg2
from pyspark.sql import SparkSession, functions as F

spark = SparkSession.builder.getOrCreate()


def source(number=0):
    reader = spark.readStream.format("kafka").options(**KAFKA).option("subscribe", TOPICS[number])
    reader = reader.option("startingOffsets", "earliest").option("kafka.isolation.level", "read_committed"){limit}
    fields = F.split(F.col("value").cast("string"), ",")
    columns = [fields[0].cast("long").alias("id"), fields[1].alias("shop"), fields[2].cast("int").alias("amount")]
    return reader.load().select(*columns, F.col("timestamp").alias("ts"))


def timed(number=0):
    return source(number).withWatermark("ts", "10 minutes")


def sample(number=0):
    return source(number).where("id % 200 = 0").withWatermark("ts", "10 minutes")


TOTALS = [F.count("*").alias("n"), F.sum("amount").alias("total")]
"""


@dataclass(frozen=True)
class Operator:
    """Code that defines `result`, which has a column `shop`."""

    modes: tuple[str, ...]
    code: str
    topics: int = 1

    @property
    def has_processor(self):
        return "WithState" in self.code


_JOIN = """
    other = sample(1).toDF("other_id", "other_shop", "other_amount", "other_ts")
    on = F.expr("id = other_id AND other_ts BETWEEN ts - INTERVAL 5 MINUTES AND ts + INTERVAL 5 MINUTES")
    result = sample().join(other, on, "{}")
"""
OPERATORS = {
    "filter": Operator(("append",), 'result = source().where("id % 200 = 0 AND amount > 10")'),
    "tumbling": Operator(
        ("append", "update", "update", "complete"),
        'result = timed().groupBy(F.window("ts", "10 minutes"), "shop").agg(*TOTALS)',
    ),
    "sliding": Operator(
        ("append", "update"), 'result = timed().groupBy(F.window("ts", "20 minutes", "5 minutes"), "shop").agg(*TOTALS)'
    ),
    "totals": Operator(("update", "complete"), 'result = source().groupBy("shop").agg(*TOTALS, F.max("ts"))'),
    "having": Operator(("update",), 'result = sample().groupBy("shop", "amount").count().where("count = 1")'),
    "top": Operator(
        ("complete",), 'result = source().groupBy("shop").agg(*TOTALS).orderBy(F.desc("total"), "shop").limit(2)'
    ),
    "sessions": Operator(
        ("append",), 'result = sample().groupBy(F.session_window("ts", "90 seconds"), "shop").agg(*TOTALS)'
    ),
    "distinct": Operator(("append",), 'result = sample().dropDuplicates(["id", "ts"])'),
    "within": Operator(("append",), 'result = sample().dropDuplicatesWithinWatermark(["id"])'),
    "distinct-window": Operator(
        ("append",),
        'result = sample().dropDuplicates(["id", "ts"]).groupBy(F.window("ts", "10 minutes"), "shop").agg(*TOTALS)',
    ),
    "window-window": Operator(
        ("append",),
        """
        small = timed().groupBy(F.window("ts", "5 minutes"), "shop").count()
        result = small.groupBy(F.window("window", "15 minutes"), "shop").agg(F.max("count"), F.sum("count"))
        """,
    ),
    "udf-window": Operator(
        ("append", "update"),
        """
        loud = source().withColumn("shop", F.udf(lambda shop: shop.upper())("shop")).withWatermark("ts", "10 minutes")
        result = loud.groupBy(F.window("ts", "30 minutes"), "shop").agg(*TOTALS)
        """,
    ),
    "union": Operator(
        ("append", "update"),
        'result = timed().union(timed(1)).groupBy(F.window("ts", "10 minutes"), "shop").agg(*TOTALS)',
        topics=2,
    ),
    "inner-join": Operator(("append",), _JOIN.format("inner"), topics=2),
    "outer-join": Operator(("append",), _JOIN.format("leftOuter"), topics=2),
    "timeouts": Operator(
        ("append",),
        """
        def count(key, frames, state):
            import pandas as pd
            (n,) = state.get if state.exists else (0,)
            if state.hasTimedOut:
                state.remove()
                yield pd.DataFrame({"shop": [key[0]], "slot": [key[1]], "n": [n]})
            else:
                state.update((n + sum(len(frame) for frame in frames),))
                state.setTimeoutTimestamp(max((int(key[1]) + 1) * 1_200_000, state.getCurrentWatermarkMs() + 1))

        slots = timed().withColumn("slot", F.floor(F.unix_millis("ts") / 1_200_000)).groupBy("shop", "slot")
        result = slots.applyInPandasWithState(count, "shop string, slot long, n long", "n long", "append", "EventTimeTimeout")
        """,
    ),
}

# Each defines `append`; those that can, `stored` and `delete` as well.
TARGETS = {
    "parquet": """
        def append(rows):
            rows.write.mode("append").partitionBy("batch").parquet(FOLDER)

        def stored():
            has_files = any(name.startswith("batch=") for name in os.listdir(FOLDER))
            return spark.read.parquet(FOLDER) if has_files else None

        def delete(batch_id):
            shutil.rmtree(f"{FOLDER}/batch={batch_id}", ignore_errors=True)
    """,
    "jdbc": """
        def append(rows):
            rows.write.format("jdbc").options(**JDBC, dbtable=TABLE).mode("append").save()

        def stored():
            return spark.read.format("jdbc").options(**JDBC, dbtable=TABLE).load()

        def execute(statement, *values):
            with closing(psycopg2.connect(DATABASE)) as connection, connection, connection.cursor() as cursor:
                cursor.execute(statement, values)

        def delete(batch_id):
            execute(f"DELETE FROM {TABLE} WHERE batch = %s", batch_id)
    """,
    "kafka": """
        def append(rows):
            records = rows.select(F.to_json(F.struct("*")).alias("value"))
            records.write.format("kafka").options(**KAFKA).option("topic", OUTPUT).save()
    """,
}

# The body of a `foreachBatch` function. `crash` kills the script the first time that it gets the case's label.
CALLBACKS = {
    "append": """
        append(batch)
        crash("after", batch_id)
    """,
    "twice": """
        crash("before", batch_id)
        append(batch)
        crash("between", batch_id)
        append(batch)
        crash("after", batch_id)
    """,
    "stamped": """
        append(batch.withColumn("written", F.current_timestamp()).withColumn("token", F.expr("uuid()")))
        crash("after", batch_id)
    """,
    "branch": """
        crash("before", batch_id)
        new, known = batch.where("upper(shop) < 'SHOP2'"), stored()
        if known is not None:
            new = new.join(known.select("value"), "value", "left_anti").select(*batch.columns)
        if not new.isEmpty():
            append(new)
        crash("between", batch_id)
        append(batch.where("upper(shop) >= 'SHOP2'"))
        crash("after", batch_id)
    """,
    "loop": """
        crash("before", batch_id)
        for is_low in sorted([False, True], reverse=has_crashed()):
            append(batch.where(F.expr("upper(shop) < 'SHOP2'") == is_low))
            crash("between", batch_id)
        crash("after", batch_id)
    """,
    "reload": """
        crash("before", batch_id)
        delete(batch_id)
        crash("between", batch_id)
        append(batch)
        crash("after", batch_id)
    """,
    "history": """
        crash("before", batch_id)
        shops = [row.shop for row in batch.select("shop").distinct().collect()]
        execute(f"UPDATE {TABLE} SET is_current = false WHERE shop = ANY(%s)", shops)
        crash("between", batch_id)
        append(batch.withColumn("is_current", F.lit(True)))
        crash("after", batch_id)
    """,
}
