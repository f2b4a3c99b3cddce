"""Which commits of a function overwrite part of its table. The parameters are those that Delta 4.4 records."""

import json

import pytest

from pipelines.tables.delta.commit import Commit
from pipelines.tables.delta.overwrites import first_partial_overwrite

REPLACE = "CREATE OR REPLACE TABLE AS SELECT"


def commit(operation="WRITE", *, release="4.4.1", partitioned=True, **parameters):
    about = {"operation": operation, "operationParameters": parameters, "engineInfo": f"Spark Delta-Lake/{release}"}
    added = {"path": "a", "dataChange": True, "partitionValues": {"day": "a"} if partitioned else {}}
    return Commit.parse("\n".join(map(json.dumps, [{"commitInfo": about}, {"add": added}])).encode())


def overwrite(**more):
    return commit(mode="Overwrite", partitionBy="[]", **more)


APPEND = commit(mode="Append", partitionBy="[]")
DELETE = commit("DELETE", predicate='["(day = a)"]')


@pytest.mark.parametrize(
    "commits",
    [
        [overwrite(predicate="day='a'")],
        [overwrite(predicate="n > 1", partitioned=False)],
        [overwrite(isDynamicPartitionOverwrite=True)],
        [commit(REPLACE, isV1SaveAsTableOverwrite=True, partitionBy='["day"]', isDynamicPartitionOverwrite=True)],
        [overwrite(replaceUsingCols="(day)")],
        [overwrite(replaceOnCond="true")],
        [overwrite(release="4.0.0")],
        [commit("MERGE", notMatchedBySourcePredicates='[{"predicate": "(day = a)", "actionType": "delete"}]')],
        [DELETE, APPEND],
        [commit("MERGE", matchedPredicates='[{"actionType": "delete"}]'), APPEND],
        [commit("UNHEARD OF")],
    ],
)
def test_a_partial_overwrite_is_found(commits):
    assert 5 == first_partial_overwrite(dict(enumerate([APPEND, *commits, *commits], 4)))


@pytest.mark.parametrize(
    "commits",
    [
        [APPEND, overwrite(), overwrite(canOverwriteSchema=True)],
        [commit(REPLACE, isV1SaveAsTableOverwrite=True, description=None, isManaged="true", properties="{}")],
        [overwrite(isDynamicPartitionOverwrite=True, partitioned=False), overwrite(release="4.0.0", partitioned=False)],
        [DELETE, commit("MERGE", notMatchedBySourcePredicates="[]"), commit("UPDATE"), APPEND, DELETE],
        [commit("DELETE", predicate='["true"]'), APPEND],
    ],
)
def test_appends_changes_of_rows_and_whole_overwrites_are_none(commits):
    assert first_partial_overwrite(dict(enumerate(commits))) is None
