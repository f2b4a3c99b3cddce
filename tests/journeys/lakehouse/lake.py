"""What the project's two scripts share."""

import os

from pyspark.sql import SparkSession

BRONZE, SILVER, GOLD = (os.path.abspath(f"tables/{name}") for name in ("bronze", "silver", "gold"))


def session(name):
    return (
        SparkSession.builder.appName(name)
        .config("spark.sql.extensions", "io.delta.sql.DeltaSparkSessionExtension")
        .config("spark.sql.catalog.spark_catalog", "org.apache.spark.sql.delta.catalog.DeltaCatalog")
        .getOrCreate()
    )
