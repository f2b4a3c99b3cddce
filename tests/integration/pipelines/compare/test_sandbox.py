"""The sandbox takes a JVM over, so the scenario below runs in a process of its own. It needs no Spark context."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from pyspark import SparkContext

from ops.machine.environment import driver_environment
from pipelines.config.settings import load_settings
from pipelines.spark import jvm
from pipelines.spark.errors import JavaError
from pipelines.spark.sandbox import Sandbox, add_agent
from pipelines.spark.scala import java_class
from tests import ROOT

LOG = [f"{version:020}.json" for version in range(3)]
FILES = [
    *("plain/a", "plain/b:c", "plain/old/d", "sink/_spark_metadata/0", "sink/_spark_metadata/1.compact"),
    *(f"{table}/_delta_log/{name}" for table in ("pinned", "timed", "other", "new") for name in LOG),
    *("pinned/_delta_log/_last_checkpoint", f"pinned/_delta_log/{0:020}.{2:020}.compacted.json", "pinned/data"),
]


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def test_hadoop_sees_its_own_changes_and_makes_none(settings, tmp_path):
    lake = tmp_path / "lake"
    for name in FILES:
        (lake / name).parent.mkdir(parents=True, exist_ok=True)
        (lake / name).write_text(name)
    os.utime(lake / "timed/_delta_log" / LOG[0], (1, 1))
    before = contents(lake)
    command = [sys.executable, "-m", __name__, str(tmp_path)]
    done = subprocess.run(
        command, env=driver_environment(settings), cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert 0 == done.returncode, done.stderr
    assert before == contents(lake)


def scenario(folder):
    lake, scratch = folder / "lake", folder / "scratch"
    add_agent(scratch)
    SparkContext._ensure_initialized(conf=jvm.spark_conf(load_settings(), scratch / "work"))
    versions = {f"file:{lake}/{name}": version for name, version in {"pinned": 1, "sink": 0, "new": -1}.items()}
    sandbox = Sandbox(scratch, scratch / "side", scratch / "pins", versions, {f"file://{lake}/timed": 2000})

    conf = java_class("org.apache.hadoop.conf.Configuration")()
    conf.set("fs.file.impl", "org.apache.hadoop.fs.RawLocalFileSystem")
    conf.set("fs.file.impl.disable.cache", "true")
    conf.set("fs.AbstractFileSystem.file.impl", "org.apache.hadoop.fs.local.RawLocalFs")
    conf.set("fs.other.impl", "org.apache.hadoop.fs.RawLocalFileSystem")
    hadoop_path = java_class("org.apache.hadoop.fs.Path")

    def path(name):
        return hadoop_path(f"file:{lake}/{name}")

    files = path("").getFileSystem(conf)

    def names(name):
        return sorted(each.getPath().getName() for each in files.getRawFileSystem().listStatus(path(name)))

    def write(name, content):
        stream = files.create(path(name), True)
        stream.write(content)
        stream.close()

    def read(name):
        return bytes(files.open(path(name)).readAllBytes())

    assert [LOG[:2], LOG[:1], LOG] == [names(f"{table}/_delta_log") for table in ("pinned", "timed", "other")]
    assert (["0"], []) == (names("sink/_spark_metadata"), names("new"))
    write(f"pinned/_delta_log/{LOG[2]}", b"ours")
    assert (LOG, b"ours") == (names("pinned/_delta_log"), read(f"pinned/_delta_log/{LOG[2]}"))

    assert b"plain/a" == read("plain/a")
    assert [f"file://{lake}/plain/a"] == sandbox.take_changed_input(0)
    write("plain/a", b"changed")
    assert files.rename(path("plain/old"), path("plain/moved"))
    assert (["a", "b:c", "moved"], b"plain/old/d") == (names("plain"), read("plain/moved/d"))
    context = java_class("org.apache.hadoop.fs.FileContext").getFileContext(path("").toUri(), conf)
    assert context.delete(path("plain"), True)
    write("plain/e", b"")
    assert ["e"] == names("plain")

    # As in VACUUM.
    assert files.delete(path("pinned/data"), False) and not files.exists(path("pinned/data"))
    assert [f"file://{lake}/plain", f"file://{lake}/plain/old"] == [
        each for each in sandbox.deletions() if not each.endswith("/d")
    ]
    sandbox.show_deleted_data()
    assert b"pinned/data" == read("pinned/data")

    with pytest.raises(JavaError, match="catalog-managed"):
        write("pinned/_delta_log/_staged_commits/3.json", b"")
    with pytest.raises(JavaError, match="with the scheme other"):
        hadoop_path(f"other://{lake}").getFileSystem(conf)


if __name__ == "__main__":
    try:
        scenario(Path(sys.argv[1]))
    finally:
        jvm.end()
