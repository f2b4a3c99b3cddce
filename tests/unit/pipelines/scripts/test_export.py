"""The parts of the export to Spark that need no JVM."""

from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from pyspark.ml.linalg import VectorUDT
from pyspark.sql import types

from ops.cli.deploy_script import describe
from pipelines.metastore.jobs import _with_learned
from pipelines.operators.buffer_layouts import BufferLayouts
from pipelines.operators.buffers import Buffers, RestoreBuffers
from pipelines.operators.event_time import Watermarks
from pipelines.operators.processor.state import VALUE, Variable, load_entries, split_entries
from pipelines.operators.rerouting.routes import own_keys
from pipelines.operators.rerouting.tasks import NewTasks
from pipelines.scripts.deployment.definition import ROLLFORWARD, QueryRecord, Script
from pipelines.scripts.spark_state.export_tables import Checksums
from pipelines.scripts.spark_state.exportable import _obstacle, _obstacle_of_processor, _type_names, why_not_exportable
from pipelines.scripts.spark_state.exporters import Table
from pipelines.tables.writer import Writer
from statestore.layouts import timestamped


def binary(*values):
    return pa.array(values, pa.binary())


def checksums_of(*writes, time_ms=1):
    """The checksums of two tables after these writes of a store's name, keys and values."""
    without_serial = Table(lambda *entries: entries, lambda keys, values: (pc.binary_slice(keys, 0, -1), values))
    found = Checksums({"plain": Table(lambda *entries: entries), "list": without_serial})
    task = NewTasks(1, lambda _task, *page: found.add(page)).task(0, time_ms)
    for store, keys, values in writes:
        task.store(store).put(binary(*keys), binary(*values))
    return found


PLAIN, LIST = ("plain", [b"a", b"b"], [b"1", b"2"]), ("list", [b"a0", b"a1"], [b"x", b"x"])


def test_checksums_ignore_order_timestamps_serials_and_indexes():
    again = [("list", [b"a7", b"a8"], [b"x", b"x"]), ("plain", [b"b"], [b"2"]), ("plain", [b"a"], [b"1"])]
    assert [] == checksums_of(PLAIN, LIST).differing(checksums_of(*again, ("index", [b"k"], [b""]), time_ms=9))


@pytest.mark.parametrize(
    ("writes", "store"),
    [
        ([("plain", [b"a", b"b"], [b"2", b"1"]), LIST], "plain"),
        ([("plain", [b"a", b"c"], [b"1", b"2"]), LIST], "plain"),
        ([PLAIN, ("list", [b"a0"], [b"x"])], "list"),
        ([PLAIN], "list"),
    ],
)
def test_checksums_find_a_changed_or_missing_entry(writes, store):
    assert [store] == checksums_of(PLAIN, LIST).differing(checksums_of(*writes))


def test_a_variable_s_entries_split_into_what_was_loaded():
    pages, variable = [], Variable("v", VALUE, types.StructType(), ttl_ms=1)
    task = NewTasks(1, lambda _task, *page: pages.append(page)).task(0, 1)
    load_entries(task, variable, binary(b"a", b"b"), binary(b"", b"row"), np.array([0, 2**41 + 5]))
    keys, values = pages[0]
    expiries_ms, rows = split_entries(pc.binary_replace_slice(values, 0, timestamped.SIZE, b""))
    assert [b"a", b"b"] == own_keys("v", keys).to_pylist()
    assert ([0, 2**41 + 5], [b"", b"row"]) == (expiries_ms.tolist(), rows.to_pylist())


def test_every_part_of_a_type_is_named():
    inner = types.StructType().add("a", VectorUDT()).add("b", types.StructType()).add("c", types.VariantType())
    kind = types.MapType(types.DecimalType(9, 2), types.ArrayType(inner))
    assert {"map", "decimal", "array", "struct", "udt", "empty struct", "variant"} == set(_type_names(kind.jsonValue()))


def test_a_table_sink_is_rejected():
    assert "toTable" in why_not_exportable(None, SimpleNamespace(delivered=None), Writer("delta", table="totals"))


def test_an_aggregate_whose_functions_have_changed_is_rejected():
    buffers = Buffers("aggregate-1", pa.schema([]), 1, "update", Watermarks(1), layouts=BufferLayouts([{}, {}], {}))
    plan, node = SimpleNamespace(nodeName=lambda: "Aggregate"), SimpleNamespace(steps=[RestoreBuffers(buffers)])
    assert "a replacement changed its functions" in _obstacle(plan, node)


@pytest.mark.parametrize(("deleted", "is_rejected"), [(set(), False), ({"old"}, True)])
def test_a_processor_that_deletes_a_variable_is_rejected(deleted, is_rejected):
    schema = types.StructType().add("n", types.LongType())
    process = SimpleNamespace(key=schema, form=None, deleted=deleted, variables={"v": Variable("v", VALUE, schema)})
    assert is_rejected == ("has deleted a state variable" in _obstacle_of_processor(process))


def test_exports_are_stored_only_if_there_are_any_and_a_stale_report_loses_none():
    first, second = ("totals", "file:/a", "id"), ("totals", "file:/b", "id")
    plain, one, other = (Script("job.py", "code", exports=each).to_json() for each in ((), (first,), (second,)))
    assert "exports" not in plain and plain == _with_learned(plain, plain)
    both = _with_learned(_with_learned(plain, one), other)
    assert (first, second) == Script.from_json(both).exports
    assert both == _with_learned(both, one) == _with_learned(both, plain)


def test_the_deploy_report_says_whether_a_query_on_the_engine_can_be_exported():
    query = QueryRecord("totals", ROLLFORWARD, "", "stores", "kafka", "exactly-once", "")
    assert describe(query, export_obstacle="").endswith("export     to Spark, with export-state")
    assert describe(query, export_obstacle="of this").endswith("export     not to Spark, because of this")
    assert "export" not in describe(query)
