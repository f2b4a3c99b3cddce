"""A Spark session configured like a script's, without the script host."""

from collections.abc import Iterable, Mapping
from pathlib import Path

from pyspark.sql import SparkSession

from pipelines.config.settings import Settings
from pipelines.spark.script_session import script_conf


def start_script_session(
    settings: Settings, app: str, work: Path, jars: Iterable[Path], options: Mapping[str, str] | None = None
) -> SparkSession:
    """A session with Spark's defaults, these jars and the script's `options`."""
    conf = script_conf(settings, work, jars, options or {}).setAppName(app)
    return SparkSession.builder.config(conf=conf).getOrCreate()
