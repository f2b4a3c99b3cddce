"""The systems that are compared, each behind the same few methods."""

from tests.benchmarks.systems.base import Broker, NotPossible, System
from tests.benchmarks.systems.kafka_streams import KafkaStreams, KafkaStreamsTransactional
from tests.benchmarks.systems.quix import QuixStreams
from tests.benchmarks.systems.rollforward import Rollforward, RollforwardHalfCpu
from tests.benchmarks.systems.script import RollforwardScript
from tests.benchmarks.systems.spark import Spark
from tests.benchmarks.systems.spark_s3 import SparkOnS3
from tests.benchmarks.systems.spark_tuned import TunedSpark

SYSTEMS: dict[str, type[System]] = {
    system.name: system
    for system in (
        Rollforward,
        RollforwardHalfCpu,
        KafkaStreams,
        KafkaStreamsTransactional,
        QuixStreams,
        RollforwardScript,
        Spark,
        SparkOnS3,
        TunedSpark,
    )
}

__all__ = ["SYSTEMS", "Broker", "NotPossible", "System"]
