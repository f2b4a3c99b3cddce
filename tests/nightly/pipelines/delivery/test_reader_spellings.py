"""A rewind finds a table's readers, joiners and other writers however they spell it, and leaves those of a copy alone.

The cases that `tests/integration/pipelines/delivery/test_reader_spellings.py` has no time for.
"""

import shutil
from unittest.mock import patch

import pytest

from pipelines.scripts.deployment.aliases import aliases_among
from statestore.errors import InvalidInput
from statestore.runtime.clock import now_ms
from tests.integration.pipelines.delivery.test_reader_spellings import bronze, feed, linked, mounted, reading, undo


def test_readers_that_have_recorded_no_id_have_never_run_or_use_a_name(lake, unique):
    source = lake.deploy("bronze", q=bronze)
    feed(source, 1)
    lake.session.sql(f"CREATE TABLE {unique} USING delta LOCATION '{linked(lake, 'bronze')}'")
    readers = lake.deploy(
        "silver",
        old=reading(mounted(lake, "bronze"), "old"),
        idle=reading(mounted(lake, "bronze"), "idle", startingVersion=0),
        named=lambda job: job.to(job.session.readStream.option("skipChangeCommits", True).table(unique), "named"),
    )
    readers.register("idle")
    then = now_ms()
    feed(source, 2, factor=100)
    readers.run("named")
    # As a driver of 0.8.0.
    with patch("pipelines.scripts.compiler.lineage._table_ids", return_value=()):
        readers.run("old")
    assert () == readers.record("old").verdict.table_ids

    undo(source, then, *(f"{readers.name}.{name}" for name in readers.queries))
    readers.run()
    assert [1, 2] == lake.rows("old") == lake.rows("idle") == lake.rows("named")


def test_a_joiner_and_another_writer_are_found_too(lake):
    # A function that names `lake` would reach the joiner's DataFrames, and count as joining them.
    path = lake.path("bronze")

    def appending(job):
        return job.numbers().writeStream.foreachBatch(lambda batch, _: batch.write.save(path, "delta", "append"))

    source = lake.deploy("bronze", q=appending, writes={"q": "bronze"})
    feed(source, 1)
    then, url = now_ms(), mounted(lake, "bronze")
    feed(source, 2, factor=100)
    joiner = lake.deploy(
        "joiner", q=lambda job: job.to(job.numbers().join(job.session.read.load(url, "delta"), "n"), "joined")
    )
    joiner.register("q")
    assert [f"{joiner.name}.q"] == source.preview(at_ms=then).differs

    linked(lake, "bronze")
    writer = lake.deploy("writer", q=lambda job: job.to(job.numbers(), "link"))
    writer.register("q")
    with pytest.raises(InvalidInput, match=rf"another query writes a declared table.*{writer.name}\.q"):
        source.preview(at_ms=then)


def test_a_reader_of_a_table_and_of_its_copy_keeps_the_rows_of_the_copy(lake):
    def both(job):
        return job.to(job.stream("copy").union(job.stream("bronze", skipChangeCommits=True)), "both")

    source = lake.deploy("bronze", q=bronze)
    feed(source, 1)
    shutil.copytree(lake.path("bronze"), lake.path("copy"))
    reader = lake.deploy("silver", q=both)
    reader.run()
    then = now_ms()
    feed(source, 2, factor=100)
    lake.session.sql(f"INSERT INTO {lake.sql_name('copy')} VALUES (7)")
    reader.run()

    undo(source, then, f"{reader.name}.q")
    reader.run()
    assert [1, 1, 2, 7] == lake.rows("both")


def test_which_locations_count_as_the_table(lake):
    lake.create("t", "n LONG")
    (table_id,) = lake.session.sql(f"DESCRIBE DETAIL {lake.sql_name('t')}").select("id").first()
    shutil.copytree(lake.path("t"), lake.path("later"), copy_function=shutil.copyfile)
    lake.session.sql(f"INSERT INTO {lake.sql_name('t')} VALUES (1)")
    aliases = {
        mounted(lake, "t"): {table_id},
        # This session cannot open these two, and this machine lacks the third.
        "unknown://a/other": {table_id},
        "unknown://b/t": set(),
        "file:///on/another/agent": {table_id},
    }
    others = {mounted(lake, "later"): {table_id}, "unknown://c/t": {"another id"}, "unknown://d/other": set()}
    assert tuple(aliases) == aliases_among(lake.session, aliases | others, f"file://{lake.path('t')}")


def test_a_mount_of_a_file_sink_counts_as_that_folder(lake):
    source = lake.deploy("files", q=lambda job: job.numbers().writeStream.option("path", lake.path("files")))
    feed(source, 1)
    shutil.copytree(lake.path("files"), lake.path("copy/files"))
    alias = f"{mounted(lake, '')}/files"
    tables = {alias: (), f"file://{lake.path('copy/files')}": ()}
    assert (alias,) == aliases_among(lake.session, tables, f"file://{lake.path('files')}")
