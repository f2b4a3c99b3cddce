"""Whether a batch's rows are unchanged, as far as the files in Delta's log tell. No JVM is needed."""

import json

import pytest

from pipelines.tables.delta.commit import Commit
from pipelines.tables.delta.log import are_rows_unchanged


def commit(operation, removed="", added="", application=None):
    """Each letter is a file."""
    change = {"dataChange": operation != "OPTIMIZE"}
    actions = [{"commitInfo": {"operation": operation}}]
    actions += [{"remove": {"path": name, **change}} for name in removed]
    actions += [{"add": {"path": name, **change}} for name in added]
    actions += [{"txn": {"appId": application}}] if application else []
    return Commit.parse("\n".join(map(json.dumps, actions)).encode())


@pytest.mark.parametrize(
    ("later", "unchanged"),
    [
        ([], True),
        ([commit("WRITE", added="c"), commit("DELETE", "cx")], True),
        ([commit("DELETE", "ab"), commit("WRITE", added="c")], False),
        ([commit("DELETE", "a")], False),
        # With a deletion vector.
        ([commit("DELETE", "a", "a")], False),
        ([commit("WRITE", "abx", "c")], False),
        ([commit("UPDATE", "b", "c")], False),
        ([commit("MERGE", "abx", "c")], False),
        ([commit("OPTIMIZE", "abx", "c")], True),
        ([commit("OPTIMIZE", "abx", "c"), commit("DELETE", "c", "d")], False),
    ],
)
def test_rows_are_followed_through_compactions(later, unchanged):
    assert unchanged is are_rows_unchanged([commit("WRITE", added="ab", application="ours"), *later], "ours")


def test_without_the_batchs_commit_there_is_no_evidence():
    assert not are_rows_unchanged([commit("WRITE", added="x")], "ours")
    assert not are_rows_unchanged([], "ours")
