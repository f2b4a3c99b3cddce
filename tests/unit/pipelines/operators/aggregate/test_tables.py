"""The aggregation of a table equals the model after every row, whatever the batches and tasks."""

import random
from collections import defaultdict
from dataclasses import replace
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pytest

from pipelines.engine.sql.aggregation import AggregationParts
from pipelines.formats.encode import key_encoder
from pipelines.operators.windows import store_keys
from pipelines.plan import EVERY_RECORD, GroupKey
from pipelines.sql import SqlError
from statestore.layouts.local import PREFIX, are_local
from tests.support.sql_run import SqlRun, query_of, record

TABLE = """CREATE TABLE s (id STRING PRIMARY KEY, g STRING, x INT, m DECIMAL(38, 0), y BYTES)
  WITH (kafka_topic='s', value_format='json');"""
SQL = f"""{TABLE} CREATE TABLE q AS SELECT g, COUNT(*) AS n, COUNT(x) AS known, SUM(x) AS total, COLLECT_LIST(x) AS xs
  FROM s WHERE x IS NULL OR x <> 5 GROUP BY g %s;"""


def changes(seed):
    """Triples of row, group and value; the group "gone" stands for a tombstone."""
    r = random.Random(seed)
    return [(r.choice("12345"), r.choice([*"abc", None, "gone"]), r.choice([None, *range(6)])) for _ in range(40)]


def records(rows, first):
    made = [record(id_, first + n + 1, g=group, x=x) for n, (id_, group, x) in enumerate(rows)]
    return [replace(each, value=None) if row[1] == "gone" else each for row, each in zip(rows, made, strict=True)]


def modelled(rows):
    """The expected results of each group in order, and each row's final contribution."""
    counted, groups, results = {}, defaultdict(list), defaultdict(list)
    for id_, group, x in rows:
        changed = []
        if id_ in counted:
            old, value = counted.pop(id_)
            del groups[old][len(groups[old]) - 1 - groups[old][::-1].index(value)]
            changed.append(old)
        if group not in (None, "gone") and x != 5:
            counted[id_] = group, x
            groups[group].append(x)
            changed.append(group)
        for each in set(changed):
            known = [value for value in groups[each] if value is not None]
            row = {"N": len(groups[each]), "KNOWN": len(known), "TOTAL": sum(known), "XS": list(groups[each])}
            results[each.encode()].append(row)
    return results, counted


def in_batches(run, rows, size):
    found = defaultdict(list)
    for start in range(0, len(rows), size):
        for key, value in run.batch(records(rows[start : start + size], start)):
            found[key].append(value)
    return found


@pytest.mark.parametrize("tasks", [1, 3])
@pytest.mark.parametrize("seed", range(4))
def test_every_result_matches_the_model(seed, tasks):
    rows = changes(seed)
    expected, counted = modelled(rows)
    every, on_commit = SqlRun(SQL % "", tasks, emission=EVERY_RECORD), SqlRun(SQL % "", tasks)
    assert expected == in_batches(every, rows, 9)
    last = {key: values[-1] for key, values in in_batches(on_commit, rows, 15).items()}
    assert {key: values[-1] for key, values in expected.items()} == last
    assert every.entries == on_commit.entries
    assert {PREFIX + id_.encode() for id_ in counted} | set(expected) == set(every.entries)
    assert [] == every.letters


@pytest.mark.parametrize("having", ["", "HAVING COUNT(*) > 1"])
@pytest.mark.parametrize("seed", range(3))
def test_net_changes_give_the_results_and_times_of_all_changes(seed, having, monkeypatch):
    sql = (SQL % having).replace("COLLECT_LIST(x)", "AVG(x)")
    netting = SqlRun(sql, 3)
    monkeypatch.setattr(AggregationParts, "why_not_combined", "a test")
    plain, r = SqlRun(sql, 3), random.Random(seed)
    for number, size in enumerate((40, 3, 40, 12)):
        batch = records(changes(seed + 10 * number)[:size], 0)
        batch = [replace(each, time_ms=r.randint(1, 99) * 3**number, partition=int(each.key) % 2) for each in batch]
        assert set(plain.messages(batch)) == set(netting.messages(batch))
    assert plain.entries.keys() == netting.entries.keys()


def test_having_sees_whole_changes_only():
    run = SqlRun(SQL % "HAVING COUNT(*) > 1", emission=EVERY_RECORD)
    rows = [("1", "a", 1), ("2", "a", 2), ("1", "a", 3), ("1", "b", 3), ("2", "a", 4)]
    assert [3, 5, None] == [value and value["TOTAL"] for value in in_batches(run, rows, 5)[b"a"]]


def test_a_bad_record_leaves_its_row_as_it_was():
    run = SqlRun(SQL % "")
    good = record("1", g="a", x=1)
    assert [1] == [value["N"] for _, value in run.batch([good, replace(good, value=b"{"), replace(good, key=None)])]
    assert [(0, 1)] == run.rejected()


def test_only_a_whole_change_can_make_a_sum_too_large():
    def sums(*amounts):
        run = SqlRun(f"{TABLE} CREATE TABLE q AS SELECT g, SUM(m) AS m FROM s GROUP BY g;", emission=EVERY_RECORD)
        found = run.batch([record(id_, g="g", m=Decimal(amount * 10**37)) for id_, amount in amounts])
        return [value["M"] // 10**37 for _, value in found]

    # Without the -5 of row 1 the sum would be 14.
    assert [-5, 4, 9, 8] == sums(("1", -5), ("2", 9), ("3", 5), ("1", -6))
    with pytest.raises(OverflowError, match="sum does not fit"):
        sums(("1", -5), ("2", 9), ("3", 5), ("1", -4))


def test_no_group_has_the_key_of_a_rows_entry():
    query = query_of(SQL % "")
    of_bytes = replace(query, group_by=(GroupKey("G", "`G`", "bytes"),), key_format="delimited", base64_keys=True)
    assert [False] == are_local(key_encoder(of_bytes).stored([pa.array([PREFIX + b"1"])])).to_pylist()
    number = key_encoder(replace(query, group_by=(GroupKey("G", "`G`", "bigint"),))).stored([pa.array([-1])])
    assert [False] == are_local(store_keys(number, np.array([0]))).to_pylist()
    with pytest.raises(SqlError, match=r"FORMAT_MISMATCH.*BYTES"):
        query_of(f"{TABLE} CREATE TABLE q AS SELECT y, COUNT(*) AS n FROM s GROUP BY y;")
