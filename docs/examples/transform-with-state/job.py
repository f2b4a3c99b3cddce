import os

from pyspark.sql import Row, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.streaming import StatefulProcessor


class FailedLogins(StatefulProcessor):
    def init(self, handle):
        self.streak = handle.getValueState("streak", "failures INT")

    def handleInputRows(self, key, rows, timerValues):
        failures = self.streak.get()[0] if self.streak.exists() else 0
        # The rows of a batch come in no particular order.
        for login in sorted(rows, key=lambda row: row.time):
            failures = 0 if login.ok else failures + 1
            if failures == 3:
                yield Row(account=key[0], address=login.address)
        if failures:
            self.streak.update((failures,))
        else:
            self.streak.clear()


spark = SparkSession.builder.config(
    "spark.sql.streaming.stateStore.providerClass",
    "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider",
).getOrCreate()
kafka = {"kafka.bootstrap.servers": os.environ["BROKER"]}
SCHEMA = "account STRING, address STRING, ok BOOLEAN, time TIMESTAMP"

logins = (
    spark.readStream.format("kafka")
    .options(**kafka, subscribe="logins", startingOffsets="earliest")
    .load()
    .select(F.from_json(F.col("value").cast("string"), SCHEMA).alias("login"))
    .select("login.*")
)
alerts = logins.groupBy("account").transformWithState(
    FailedLogins(), outputStructType="account STRING, address STRING", outputMode="Append", timeMode="None"
)
(
    alerts.select(F.col("account").alias("key"), F.to_json(F.struct("address")).alias("value"))
    .writeStream.queryName("streaks")
    .format("kafka")
    .options(**kafka, topic="login-alerts")
    .start()
    .awaitTermination()
)
