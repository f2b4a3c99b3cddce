"""Gives a local Spark file systems for local disks that start no processes.

Without its native library, Hadoop runs `chmod` for each new file, and `readlink` four times for each rename. These
subclasses ask Java instead. All else is inherited, so renames and permissions are Hadoop's own.
"""

from functools import cache
from importlib.resources import files
from typing import Any

from pyspark import SparkConf, SparkContext

from pipelines.spark.scala import java_class

_SOURCE = files(__package__).joinpath("local_files.java").read_text(encoding="utf-8")
_PACKAGE = "org.apache.hadoop.fs"
# Each follows its superclass.
_CLASSES = {
    "RawLocalFileSystemInJava": "",
    "RawLocalFsInJava": "",
    "LocalFileSystemInJava": "spark.hadoop.fs.file.impl",
    "LocalFsInJava": "spark.hadoop.fs.AbstractFileSystem.file.impl",
}
# Spark has both. The order of its jars decides, and only Hive's refuses to rename over a file.
_USUAL = (f"{_PACKAGE}.LocalFileSystem", "org.apache.hadoop.hive.ql.io.ProxyLocalFileSystem")


def use_local_files(conf: SparkConf) -> None:
    """Name the classes in the configuration of a context without executors, unless the user may have named others."""
    keys = {key: f"{_PACKAGE}.{name}" for name, key in _CLASSES.items() if key}
    if not any(map(conf.contains, keys)) and _define(SparkContext._gateway):
        conf.setAll(list(keys.items()))


@cache
def _define(gateway: Any) -> bool:
    """Put the classes beside Hadoop's, where every thread finds them. False if Hadoop has settings of the user's."""
    hadoop = java_class(f"{_PACKAGE}.Path")._java_lang_class
    if any(hadoop.getResource(f"/{name}-site.xml") is not None for name in ("core", "hive")):
        return False
    system = java_class(f"{_PACKAGE}.FileSystem")
    if (usual := system.getFileSystemClass("file", None).getName()) not in _USUAL:
        return False
    compiler = gateway.jvm.org.codehaus.janino.SimpleCompiler()
    compiler.cook(_SOURCE.replace("USUAL", usual))
    compiled, pool = compiler.getBytecodes(), java_class("javassist.ClassPool").getDefault()
    for name in _CLASSES:
        pool.makeClass(java_class("java.io.ByteArrayInputStream")(compiled[f"{_PACKAGE}.{name}"])).toClass(hadoop)
    # spark-submit has left one of the usual class in Hadoop's cache.
    system.closeAll()
    return True
