"""The session that a script gets."""

import pandas as pd
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from pipelines.spark.script_session import job_session
from statestore.config import KafkaConfig
from statestore.kafka.admin import Admin


def test_a_script_has_spark_s_defaults_and_our_jobs_keep_its_settings(script_spark):
    assert script_spark.conf.get("spark.sql.ansi.enabled") == "true"
    script_spark.conf.set("spark.sql.session.timeZone", "Asia/Tokyo")
    jobs = job_session(script_spark)
    assert jobs.conf.get("spark.sql.session.timeZone") == "Asia/Tokyo"
    assert jobs.conf.get("spark.sql.adaptive.enabled") == "false"
    assert script_spark.conf.get("spark.sql.adaptive.enabled") == "true"
    assert SparkSession.builder.getOrCreate() is script_spark


def test_the_kafka_connector_and_pandas_udfs_work(script_spark, kafka, unique):
    doubled = F.pandas_udf(lambda ids: pd.Series(ids * 2), "long")
    rows = script_spark.range(0, 3, 1, 1).select(doubled("id").cast("string").alias("value"))
    Admin(KafkaConfig(kafka)).create(unique, partitions=1, settings={})
    rows.write.format("kafka").option("kafka.bootstrap.servers", kafka).option("topic", unique).save()
    read = script_spark.read.format("kafka").option("kafka.bootstrap.servers", kafka).option("subscribe", unique).load()
    assert sorted(bytes(row.value) for row in read.collect()) == [b"0", b"2", b"4"]
