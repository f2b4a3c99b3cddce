"""Facts about tables are data, and only `pipelines.tables` knows the formats."""

import ast
import json
import re
from dataclasses import replace

import pytest

from pipelines.delivery.guarantees import sink_ref
from pipelines.plan.refs import CheckpointRef, QueryRefs, SinkKind, SinkRef
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from pipelines.scripts.deployment.old_records import parse_refs, written_refs
from pipelines.tables.owner import Owner, function_application, identity_of
from pipelines.tables.writer import Writer
from tests import ROOT

WRITERS = [
    Writer("delta", {"path": "s3a://lake/the orders"}),
    Writer("parquet", table="shop.orders"),
    Writer("kafka", {"topic": "out"}),
    Writer("kafka"),
    Writer("foreachBatch", function=print),
    Writer("memory", query_name="seen"),
    Writer("console"),
]
FORMAT_NAME = re.compile(r"delta|iceberg|jdbc|_delta_log|_spark_metadata")
# Besides `pipelines/tables`, with the reason.
MAY_NAME_A_FORMAT = {
    "pipelines/delivery/sql/": "SQL's sinks",
    "pipelines/config/urls.py": "parses settings",
    "pipelines/scripts/deployment/lake_packages.py": "chooses jars",
    "pipelines/scripts/deployment/missing_packages.py": "chooses jars",
    "pipelines/scripts/deployment/old_records.py": "reads what earlier releases have stored",
    "pipelines/delivery/writes/capture.py": "has the names of `DataFrameWriter`'s methods",
    "pipelines/script_runtime/queries/redirects.py": "has the names of `DataFrameWriter`'s methods",
}


@pytest.mark.parametrize("checkpoint", [None, CheckpointRef("/my checkpoints/a"), CheckpointRef("s3a://b/p", True)])
@pytest.mark.parametrize("writer", WRITERS, ids=lambda writer: sink_ref(writer).text)
def test_an_old_records_words_give_the_facts_that_a_new_one_stores(writer, checkpoint):
    refs = QueryRefs(sink_ref(writer), checkpoint)
    assert refs == parse_refs(*refs.texts("offsets in Kafka"))
    assert refs == QueryRefs.from_json(json.loads(json.dumps(refs.to_json())))


def test_a_new_record_does_not_depend_on_its_words():
    declared = QueryRefs(SinkRef(SinkKind.PATH, "delta", "orders"), CheckpointRef("under the stairs"))
    used = replace(declared, checkpoint=CheckpointRef("/home/under the stairs"))
    record = QueryRecord("q", SPARK, "?", "?", "?", "", "", refs=declared.to_json(), no_state=True, arrow_batches=True)
    record = replace(record, in_use=("?", "?"), in_use_refs=used.to_json())
    (stored,) = Script.from_json(Script("job.py", "code", queries=(record,)).to_json()).queries
    assert (declared, declared, used) == (stored.declared, stored.deployed, stored.used)
    assert stored.is_left_for_lack_of_state and stored.has_arrow_batches


def test_the_writes_of_an_old_record():
    expected = {
        ("jdbc", "jdbc:postgresql://db/shop public.orders"): (SinkKind.DATABASE, "public.orders"),
        ("kafka", "broker:9092 (topic column)"): (SinkKind.TOPIC, ""),
        ("delta", "/lake/orders"): (SinkKind.PATH, "/lake/orders"),
        ("delta", "delta.`/lake/orders`"): (SinkKind.TABLE, "delta.`/lake/orders`"),
        ("files", "orders"): (SinkKind.PATH, "orders"),
        ("files", "other exactly-once targets"): (SinkKind.OTHER, ""),
        ("sqlalchemy", "postgresql://db/shop totals"): (SinkKind.OTHER, ""),
    }
    found = written_refs({"writes": [[*write, "exactly-once", ""] for write in expected]})
    assert list(expected.values()) == [(each.kind, each.target) for each in found]


@pytest.mark.parametrize(
    ("applications", "note", "expected"),
    [
        (["orders"], "", True),
        (["orders_eu"], "", False),
        (["eu_orders"], "", False),
        ([function_application("orders", "0a")], "", True),
        ([function_application("orders", "0a", version=1)], "", True),
        ([function_application(identity_of("p/q", "orders"), "0a")], "", True),
        ([function_application(identity_of("p/other", "orders"), "0a")], "", False),
        ([], Owner("p/q").backfill_note, True),
        ([], Owner("p/old").backfill_note, True),
        ([], Owner("p/q2").backfill_note, False),
        ([], Owner("p/q").rewind_note("1"), True),
        ([], Owner("p/q2").rewind_note("1"), False),
        ([], "", False),
    ],
)
def test_who_has_written_a_commit(applications, note, expected):
    assert expected == Owner("p/q", ["orders"], ["p/old"]).wrote(applications, note)


def test_no_other_code_compares_the_name_of_a_format():
    found = set()
    for file in (file for package in ("ops", "pipelines") for file in (ROOT / package).rglob("*.py")):
        if FORMAT_NAME.search(source := file.read_text()):
            constants = (str(node.value) for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Constant))
            found |= {file.relative_to(ROOT).as_posix()} if any(map(FORMAT_NAME.fullmatch, constants)) else set()
    assert [] == sorted(name for name in found if not name.startswith(("pipelines/tables/", *MAY_NAME_A_FORMAT)))
