from pyspark.sql import SparkSession

spark = (
    SparkSession.builder.config("spark.sql.extensions", "io.delta.sql.DeltaSparkSessionExtension")
    .config("spark.sql.catalog.spark_catalog", "org.apache.spark.sql.delta.catalog.DeltaCatalog")
    .getOrCreate()
)
riders = spark.readStream.format("delta").load("tables/sign_ins").dropDuplicates(["rider"])
writer = riders.writeStream.queryName("riders").format("delta").option("checkpointLocation", "checkpoints/riders")
writer.start("tables/riders").awaitTermination()
