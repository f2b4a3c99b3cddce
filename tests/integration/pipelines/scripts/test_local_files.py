"""A script's local file systems do what Hadoop's own do, without starting processes."""

import stat

import pytest
from py4j.protocol import Py4JJavaError
from pyspark import SparkConf

from pipelines.spark.local_files import use_local_files

KEYS = ("fs.file.impl", "fs.AbstractFileSystem.file.impl")


def outcome(spark, folder, conf):
    """The modes of new files and folders, and the contents after renames over an existing file."""
    hadoop, gateway = spark._jvm.org.apache.hadoop.fs, spark.sparkContext._gateway
    folder.mkdir()
    folder.chmod(0o2770)
    path = lambda name: hadoop.Path(f"file:{folder}/{name}")  # noqa: E731
    system, context = hadoop.FileSystem.newInstance(path("").toUri(), conf), hadoop.FileContext.getFileContext(conf)
    for name in ("a", "b", "c", "inner/d"):
        stream = system.create(path(name))
        stream.writeBytes(name)
        stream.close()
    system.setPermission(path("c"), hadoop.permission.FsPermission("640"))
    system.mkdirs(path("sticky"), hadoop.permission.FsPermission("1777"))
    (folder / "link").symlink_to(folder / "inner" / "d")
    no_options = gateway.new_array(getattr(hadoop, "Options$Rename"), 0)
    with pytest.raises(Py4JJavaError, match="FileAlreadyExistsException"):
        context.rename(path("a"), path("b"), no_options)
    context.rename(path("link"), path("moved"), no_options)
    is_renamed = system.rename(path("a"), path("c"))
    files = {each.relative_to(folder): each for each in folder.rglob("*")}
    modes = {str(name): stat.filemode(each.lstat().st_mode) for name, each in files.items()}
    return is_renamed, modes, {str(name): each.read_bytes() for name, each in files.items() if each.is_file()}


def test_permissions_and_renames_are_hadoops(script_spark, tmp_path):
    ours = script_spark._jsc.hadoopConfiguration()
    assert all(ours.get(key).endswith("InJava") for key in KEYS)
    theirs = script_spark._jvm.org.apache.hadoop.conf.Configuration()
    found = outcome(script_spark, tmp_path / "ours", ours)
    assert outcome(script_spark, tmp_path / "theirs", theirs) == found
    assert ("drwxr-sr-x", b"b") == (found[1]["inner"], found[2]["b"])


def test_a_class_of_the_users_stays(script_spark):
    conf = SparkConf(loadDefaults=False).set(f"spark.hadoop.{KEYS[0]}", "example.Own")
    use_local_files(conf)
    assert [(f"spark.hadoop.{KEYS[0]}", "example.Own")] == conf.getAll()
