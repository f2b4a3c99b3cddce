"""A reader passes the undone versions of the right source, however Spark orders or names the lines of its offset log.

The cases that `tests/integration/pipelines/delivery/test_offset_lines.py` has no time for.
"""

from functools import reduce
from unittest.mock import patch

import pytest
from pyspark.sql import DataFrame

from pipelines.checkpoint.source_lines import by_source
from pipelines.spark.errors import CALL_ERRORS
from pipelines.spark_compat import LINE
from statestore.errors import InvalidInput, Unavailable
from statestore.runtime.clock import now_ms
from tests.integration.pipelines.delivery.test_offset_lines import feed, source, undo_and_go_on, with_sql

__all__ = ["source"]

_VERSION_2 = {"spark.sql.streaming.offsetLog.formatVersion": "2"}
_NAMED = {**_VERSION_2, "spark.sql.streaming.queryEvolution.enableSourceEvolution": "true"}
_HAS_VERSION_2 = pytest.mark.skipif(LINE < (4, 2), reason="needs version 2 of the offset log")


def table_of(lake, table, value):
    lake.session.sql(f"CREATE TABLE {lake.sql_name(table)} USING delta AS SELECT {value}L AS n")


def test_a_source_that_with_puts_before_another(lake, source):
    table_of(lake, "other", 7)
    sql = "WITH x AS (FROM bronze) SELECT n FROM other UNION ALL SELECT n FROM x"
    undo_and_go_on(source, lake.deploy("silver", q=with_sql(sql, "bronze", "other")))
    assert [1, 2, 3, 7] == lake.rows("silver")


@_HAS_VERSION_2
@pytest.mark.parametrize("options", [_VERSION_2, _NAMED], ids=["numbered", "named"])
def test_version_2_of_the_offset_log(lake, source, options):
    def union(target, tables):
        def query(job):
            def stream(table):
                reader = job.session.readStream.format("delta").options(skipChangeCommits=True, startingVersion=0)
                return (reader.name(table) if options is _NAMED else reader).load(lake.path(table))

            return job.to(reduce(DataFrame.union, map(stream, tables)), target)

        return query

    table_of(lake, "seven", 7)
    table_of(lake, "eight", 8)
    tables = ["bronze", "seven", "eight"]
    reader = lake.deploy("silver", q=union("silver", tables))
    later = lake.deploy("later", q=union("later", tables[::-1]))
    for name, value in options.items():
        reader.session.conf.set(name, value)
        later.session.conf.set(name, value)
    undo_and_go_on(source, reader)
    later.run()
    assert [1, 2, 3, 7, 8] == lake.rows("silver") == lake.rows("later")
    for job in (reader, later):
        version, _, *lines = (job.checkpoint("q") / "offsets" / "0").read_text().splitlines()
        assert ("v2", set(tables if options is _NAMED else "012")) == (version, set(by_source(lines)))


def test_a_reader_whose_lines_are_not_found_starts_once_it_has_its_sources_again(lake, source):
    table_of(lake, "other", 7)
    tables = ["bronze", "other"]
    reader = lake.deploy("silver", q=lambda job: job.to(reduce(DataFrame.union, map(job.stream, tables)), "silver"))
    reader.run()
    feed(source, 2)
    for tables[:], reason in ((["bronze"], "offsets of 2 sources"), (["other", "bronze"], "that of another source")):
        with pytest.raises(InvalidInput, match=f"{reason}.*the sources that it had"):
            reader.run()
    tables[:] = ["bronze", "other"]
    reader.run()
    assert [1, 2, 7] == lake.rows("silver")


def test_a_new_reader_does_not_start_while_the_gaps_cannot_be_read(lake, source):
    then = now_ms()
    feed(source, 2, factor=100)
    source.rewind(at_ms=then)
    source.run()
    reader = lake.deploy(
        "silver", q=lambda job: job.to(job.stream("bronze", startingVersion=0, skipChangeCommits=True), "silver")
    )
    with (
        patch("pipelines.tables.delta.log.read_files", side_effect=CALL_ERRORS[-1]("the storage is down")),
        pytest.raises(Unavailable, match=r"cannot check the log.*the storage is down.*start the pipeline again"),
    ):
        reader.run()
    reader.run()
    assert [1, 2] == lake.rows("silver")
