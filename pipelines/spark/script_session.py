"""The Spark sessions of a script: the script's own, with Spark's dialect, and the one that runs its queries' jobs."""

import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from pyspark import SparkConf, SparkContext
from pyspark.sql import SparkSession

from pipelines.config.settings import Settings
from pipelines.spark import jvm
from pipelines.spark.cluster import is_cluster, with_cluster_defaults
from pipelines.spark.downloads import download
from pipelines.spark.frames import cloned
from pipelines.spark.local_files import use_local_files
from pipelines.spark.tuning import with_tuning

SCRIPT_OPTIONS = {"spark.python.daemon.module": "pipelines.script_runtime.hosting.worker_daemon"}
_JAVA_SCHEMES = ("http:", "https:", "ftp:", "file:", "jar:")


def script_conf(settings: Settings, work: Path, jars: Iterable[Path | str], options: Mapping[str, str]) -> SparkConf:
    """The configuration of a script's context. Launches the JVM if there is none, and puts the jars on its class path."""
    SparkContext._ensure_initialized(conf=jvm.spark_conf(settings, work, SCRIPT_OPTIONS))
    java: Any = SparkContext._jvm
    # A JVM that was launched for SQL, as in a test session, holds that dialect's settings as system properties.
    for name in jvm.SQL_OPTIONS:
        java.System.clearProperty(name)
    paths = [str(jar) for jar in jars]
    # What spark-submit does with --jars. Doing it here lets the JVM start before the script has named its packages.
    loader = java.Thread.currentThread().getContextClassLoader()
    conf = jvm.spark_conf(settings, work, {**SCRIPT_OPTIONS, **options})
    # Java cannot load a jar from one of Hadoop's file systems, whose connector may be among the other jars.
    in_hadoop = [path for path in paths if "://" in path and not path.startswith(_JAVA_SCHEMES)]
    for path in (path for path in paths if path not in in_hadoop):
        loader.addURL(java.java.net.URL(path if "://" in path else Path(path).as_uri() + "/" * Path(path).is_dir()))
    for url in in_hadoop:
        copy = Path(tempfile.mkdtemp(dir=work), Path(url.partition("?")[0]).name).absolute()
        download(conf, url, copy)
        loader.addURL(java.java.net.URL(copy.as_uri()))
        paths[paths.index(url)] = str(copy)
    if is_cluster(settings):
        conf.set("spark.jars", ",".join(paths))
    elif settings.spark_tuning:
        use_local_files(conf)
    return with_tuning(with_cluster_defaults(conf, settings), settings)


def job_session(session: SparkSession) -> SparkSession:
    """A copy of the session, as Spark makes for each streaming query, with the settings that our jobs need."""
    copy = cloned(session)
    for name, value in jvm.JOB_OPTIONS.items():
        copy.conf.set(name, value)
    return copy
