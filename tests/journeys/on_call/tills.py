import os
import time

from pyspark.errors import StreamingQueryException
from pyspark.sql import SparkSession

spark = SparkSession.builder.getOrCreate()
kafka = {"kafka.bootstrap.servers": os.environ["BROKER"]}
fares = spark.readStream.format("kafka").load(**kafka, subscribe="fares", startingOffsets="earliest")


def save(batch, batch_id):
    batch.selectExpr("string(value) AS fare").write.mode("overwrite").json(f"tables/fares/{batch_id}")


while True:
    writer = fares.writeStream.queryName("fares").option("checkpointLocation", "checkpoints/fares")
    query = writer.foreachBatch(save).start()
    try:
        query.awaitTermination()
        break
    except StreamingQueryException:
        time.sleep(1)
