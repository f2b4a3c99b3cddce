import os
from pathlib import Path

from confluent_kafka.schema_registry import SchemaRegistryClient
from pyspark.sql import SparkSession
from pyspark.sql import functions as F
from pyspark.sql.avro.functions import from_avro

spark = SparkSession.builder.getOrCreate()
kafka = {"kafka.bootstrap.servers": os.environ["BROKER"]}
registry = SchemaRegistryClient({"url": os.environ["REGISTRY"]})
reader = {"avroSchema": Path("invoice-v2.avsc").read_text()}

# Confluent's wire format: a zero byte, four bytes of schema id, and then the Avro record.
schema_id = F.conv(F.hex(F.expr("substring(value, 2, 4)")), 16, 10).cast("long")
body = F.expr("substring(value, 6)")
invoice = F.raise_error(F.concat(F.lit("unknown schema id "), schema_id.cast("string")))
for version in registry.get_versions("invoices-value"):
    writer = registry.get_version("invoices-value", version)
    decoded = from_avro(body, writer.schema.schema_str, reader)
    invoice = F.when(schema_id == writer.schema_id, decoded).otherwise(invoice)

invoices = (
    spark.readStream.format("kafka")
    .options(**kafka, subscribe="invoices", startingOffsets="earliest")
    .load()
    .select(invoice.alias("invoice"))
    .select("invoice.*")
)
billed = invoices.groupBy("currency").agg(F.count("*").alias("invoices"), F.sum("cents").alias("cents"))
(
    billed.select(F.col("currency").alias("key"), F.to_json(F.struct("invoices", "cents")).alias("value"))
    .writeStream.queryName("billed")
    .outputMode("update")
    .format("kafka")
    .options(**kafka, topic="billed")
    .start()
    .awaitTermination()
)
