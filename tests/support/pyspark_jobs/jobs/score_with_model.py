"""Scores orders with an ML pipeline, and keeps its vector through a deduplication."""

from pyspark.ml import PipelineModel
from pyspark.ml.feature import Bucketizer, VectorAssembler
from pyspark.ml.functions import vector_to_array
from shop import orders, save

assembler = VectorAssembler(inputCols=["qty", "amount"], outputCol="features", handleInvalid="skip")
model = PipelineModel([assembler, Bucketizer(splits=[0, 2, 4, 100], inputCol="qty", outputCol="size")])
scored = model.transform(orders().select("id", "qty", "amount")).dropDuplicates(["id"])
result = scored.select("id", "size", vector_to_array("features").alias("features"))
result.writeStream.foreachBatch(save).start().awaitTermination()
