"""Windows over Kafka's own timestamp."""

from pyspark.sql import functions as F
from shop import records, save

result = (
    records().withWatermark("timestamp", "30 seconds").groupBy(F.window("timestamp", "1 minute"), "partition").count()
)
result.writeStream.foreachBatch(save).start().awaitTermination()
