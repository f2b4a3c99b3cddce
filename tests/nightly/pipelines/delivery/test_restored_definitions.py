"""Delta accepts the definition that a restore chooses, and judges a source's definitions as a rewind does.

The cases that `tests/integration/pipelines/delivery/test_restored_definitions.py` has no time for.
"""

import pyarrow as pa
import pytest
from pyspark.errors import StreamingQueryException

from pipelines.tables.delta.definition import TYPE_CHANGES
from pipelines.tables.delta.log import DeltaLog
from pipelines.tables.delta.source import why_unreadable
from pipelines.tables.sources import TableOffset
from tests.integration.pipelines.delivery.test_restored_definitions import Declared
from tests.support.delivery.definitions import LoggedTable, column, defined


def test_each_obstacle_is_found_by_the_check_and_lifted_by_its_hint(session, tmp_path):
    session, path = session.newSession(), tmp_path / "t"
    session.sql(
        f"CREATE TABLE delta.`{path}` USING delta CLUSTER BY (cents) TBLPROPERTIES (delta.columnMapping.mode = 'name', "
        "delta.enableDeletionVectors = true) "
        "AS SELECT id, id AS cents FROM range(1, 4, 1, 1)"
    )
    session.sql(f"DELETE FROM delta.`{path}` WHERE id = 2")
    table = Declared(session, path)
    with table.in_function():
        rows = session.sql("SELECT 9L AS id, 'nine' AS amount")
        rows.write.save(table.path, "delta", "overwrite", overwriteSchema=True)
    table.sql("ALTER TABLE {} ADD CONSTRAINT large CHECK (id > 5)")
    table.sql(
        "ALTER TABLE {} SET TBLPROPERTIES (delta.enableDeletionVectors = false, delta.enableChangeDataFeed = true)"
    )

    table.require_rejected("deletion vectors", "delta.enableDeletionVectors to true")
    table.sql(
        "ALTER TABLE {} SET TBLPROPERTIES (delta.enableDeletionVectors = true, delta.dataSkippingStatsColumns = 'amount')"
    )
    table.require_rejected("newer constraint large", "drop the constraint")
    table.sql("ALTER TABLE {} DROP CONSTRAINT large")
    table.require_rejected("a change feed", "delta.enableChangeDataFeed to false")
    table.sql("ALTER TABLE {} SET TBLPROPERTIES (delta.enableChangeDataFeed = false)")
    table.require_rejected("Delta would reject the commit.*amount", "change that in the table")
    table.sql("ALTER TABLE {} UNSET TBLPROPERTIES (delta.dataSkippingStatsColumns)")

    assert "column cents returns; column amount is removed; its clustering is as before" in table.check().text
    assert table.restore() == table.restore()
    assert [{"id": 1, "cents": 1}, {"id": 3, "cents": 3}] == table.rows()
    assert ["cents"] == table.sql("DESCRIBE DETAIL {}").first().clusteringColumns


def _mapped(stored_as, number):
    columns = column("id", stored_as=("id", 1)), column("n", stored_as=(stored_as, number))
    return defined(*columns, columnMapping_mode="name", columnMapping_maxColumnId=str(number))


_WIDENED = column("n", **{TYPE_CHANGES: [{"fromType": "integer", "toType": "long"}]})
# The definitions before and after a change, and why a stream cannot read across it.
CHANGES = {
    "added again": (_mapped("n", 2), _mapped("other", 3), "dropped and added again: n"),
    "partitions": (defined("id", "n"), defined("id", "n", partitions=("id",)), "partition columns"),
    "not null": (defined("id", "n"), defined("id", column("n", nullable=False)), "NOT NULL: n"),
    "widened": (defined("id", column("n", "integer")), defined("id", _WIDENED), ""),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_source_is_unreadable_exactly_if_deltas_stream_fails(session, tmp_path, change):
    old, new, reason = CHANGES[change]
    table = LoggedTable(tmp_path / "t", "columnMapping", "typeWidening", "invariants")
    table.commit(old, id=[1], n=pa.array([2], pa.int32() if change == "widened" else pa.int64()))
    table.commit(new)
    log, start = DeltaLog(session, path=str(table.path)), TableOffset(table.id, 0)

    found = why_unreadable(log, (), start, None)

    assert reason in found and bool(reason) == bool(found)
    rows = session.readStream.load(str(table.path), "delta", startingVersion=0)
    query = rows.writeStream.format("noop").trigger(availableNow=True).start(checkpointLocation=str(tmp_path / "c"))
    if reason:
        with pytest.raises(StreamingQueryException, match=r"DELTA_\w*SCHEMA_CHANGE"):
            query.awaitTermination()
    else:
        query.awaitTermination()
        assert 1 == query.lastProgress["numInputRows"]
