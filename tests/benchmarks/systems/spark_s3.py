"""Stock Spark with its checkpoint in object storage, where it survives the loss of the machine."""

import time
from functools import cache

import boto3

from infra import packages
from infra.java import find_java
from tests.benchmarks.systems.base import NotPossible
from tests.benchmarks.systems.spark import Spark

HADOOP_AWS = "org.apache.hadoop:hadoop-aws:3.5.0"
_SPARK_CLOUD = "org.apache.spark:spark-hadoop-cloud_2.13:4.3.0"
# It writes each file once. The default manager renames it, which S3 does by copying.
_FILE_MANAGER = "org.apache.spark.internal.io.cloud.AbortableStreamBasedCheckpointFileManager"
# More frequent listings would take CPU time from Spark.
_LIST_EVERY_S = 1.0


class SparkOnS3(Spark):
    """It uses the bucket that Rollforward's snapshots would."""

    name = "spark-s3"
    _listed_at = 0.0

    def prepare(self) -> None:
        if (bucket := self.broker.bucket) is None:
            raise NotPossible("this workload has no object storage")
        super().prepare()
        self._bucket = bucket
        self._client = boto3.Session(bucket.key, bucket.secret).client("s3", "us-east-1", endpoint_url=bucket.url)
        self._read = cache(lambda key: self._client.get_object(Bucket=bucket.name, Key=key)["Body"].read())
        self._command[-1] = f"s3a://{bucket.name}/checkpoint"
        java = find_java(self.broker.cache)
        self._jars += packages.resolve([HADOOP_AWS], java, cache=self.broker.cache)
        self._jars += packages.resolve([_SPARK_CLOUD], java, excludes=["*:*"], cache=self.broker.cache)

    def conf(self) -> dict[str, str]:
        s3a = {
            "endpoint": self._bucket.url,
            "endpoint.region": "us-east-1",
            "path.style.access": "true",
            "access.key": self._bucket.key,
            "secret.key": self._bucket.secret,
            "buffer.dir": str(self.local_state),
        }
        hadoop = {f"spark.hadoop.fs.s3a.{name}": value for name, value in s3a.items()}
        return {**super().conf(), **hadoop, "spark.sql.streaming.checkpointFileManagerClass": _FILE_MANAGER}

    def _committed_batches(self) -> list[int]:
        if time.monotonic() >= self._listed_at + _LIST_EVERY_S:
            self._listed_at = time.monotonic()
            listing = self._client.list_objects_v2(Bucket=self._bucket.name, Prefix="checkpoint/commits/")
            names = [each["Key"].rpartition("/")[2] for each in listing.get("Contents", [])]
            self._batches = [int(name) for name in names if name.isdigit()]
        return self._batches

    def _offsets_file(self, batch: int) -> str:
        return self._read(f"checkpoint/offsets/{batch}").decode()
