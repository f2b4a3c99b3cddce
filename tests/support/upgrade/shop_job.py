"""The PySpark script that 61e590fc deploys. `shop.py` has its input and a model of its results.

Usage: shop_job.py BROKERS OUTPUT_FOLDER JDBC_URL JDBC_PACKAGE
"""

import json
import sys

from pyspark.sql import Row, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.streaming import StatefulProcessor

BROKERS, FOLDER, JDBC_URL, JDBC_PACKAGE = sys.argv[1:]
spark = (
    SparkSession.builder.config("spark.jars.packages", JDBC_PACKAGE)
    .config("spark.sql.shuffle.partitions", "2")
    .getOrCreate()
)


def read(topic):
    options = {"kafka.bootstrap.servers": BROKERS, "subscribe": topic, "startingOffsets": "earliest"}
    records = spark.readStream.format("kafka").options(**options).load()
    row = F.from_json(F.col("value").cast("string"), "id long, shop string, buyer string, qty int, ms long")
    rows = records.select(row.alias("r")).select("r.*")
    return rows.withColumn("ts", F.timestamp_millis("ms")).withWatermark("ts", "13 minutes")


def to_kafka(name, frame):
    writer = frame.writeStream.queryName(name).format("kafka").option("kafka.bootstrap.servers", BROKERS)
    writer.option("topic", f"shop_{name}").start()


def as_json(frame):
    return frame.select(F.to_json(F.array(*(F.col(name).cast("string") for name in frame.columns))).alias("value"))


class Running(StatefulProcessor):
    """Keeps a value, a list and a map for each shop, and sets a timer at each order's time."""

    def init(self, handle):
        self.handle = handle
        self.total = handle.getValueState("total", "qty long")
        self.ids = handle.getListState("ids", "id long")
        self.buyers = handle.getMapState("buyers", "buyer string", "n long")

    def handleInputRows(self, key, rows, timerValues):
        for row in sorted(rows, key=lambda row: row.id):
            total = (self.total.get() or (0,))[0] + row.qty
            visits = (self.buyers.getValue((row.buyer,)) or (0,))[0] + 1
            self.total.update((total,))
            self.buyers.updateValue((row.buyer,), (visits,))
            self.ids.appendValue((row.id,))
            self.handle.registerTimer(row.ms)
            ids = [number for (number,) in self.ids.get()]
            yield Row(value=json.dumps([str(each) for each in (key[0], total, visits, ids)]))

    def handleExpiredTimer(self, key, timerValues, expiredTimerInfo):
        yield Row(value=json.dumps([key[0], str(expiredTimerInfo.getExpiryTimeInMs())]))


def save(batch, _batch_id):
    batch.write.jdbc(JDBC_URL, "visits", "append", {"user": "postgres", "driver": "org.postgresql.Driver"})
    batch.write.mode("append").parquet(f"{FOLDER}/visits")


windows = read("shop_orders").groupBy(F.window("ts", "10 minutes"), "shop")
windows = windows.agg(F.sum("qty").alias("total"), F.sort_array(F.collect_list("id")).alias("ids"))
to_kafka("windows", as_json(windows.select("shop", F.unix_millis("window.start").alias("start_ms"), "total", "ids")))

within = F.expr("o.shop = r.shop AND r.ts >= o.ts AND r.ts < o.ts + INTERVAL 6 MINUTES")
pairs = read("shop_orders").alias("o").join(read("shop_returns").alias("r"), within, "leftOuter")
to_kafka("pairs", as_json(pairs.select(F.col("o.id").alias("sold"), F.coalesce("r.id", F.lit(-1)).alias("returned"))))

shops = read("shop_orders").groupBy("shop")
to_kafka("running", shops.transformWithState(Running(), "value string", "append", "EventTime"))

firsts = read("shop_orders").dropDuplicatesWithinWatermark(["id"]).select("id", "qty")
firsts.writeStream.queryName("firsts").format("parquet").option("path", f"{FOLDER}/firsts").start()

visits = read("shop_orders").dropDuplicates(["id", "ts"]).groupBy(F.session_window("ts", "4 minutes"), "shop")
visits = visits.agg(F.count("*").alias("n"), F.sum("qty").alias("total"))
visits = visits.select("shop", F.unix_millis("session_window.start").alias("start_ms"), "n", "total")
visits.writeStream.queryName("visits").foreachBatch(save).start()

spark.streams.awaitAnyTermination()
