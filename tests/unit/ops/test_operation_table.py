"""Who may change an operation's row, and when it is deleted."""

from contextlib import closing

import pytest
from sqlalchemy import update

from ops.operations.table import FAILED, KEPT_S, SILENT_S_MAX, SUCCEEDED, OperationRow, OperationTable
from pipelines.metastore.registry import PipelineDefinition, Registry

PIPELINE = PipelineDefinition("p", "", [], [], 1.0)


@pytest.fixture
def engine(tmp_path):
    with closing(Registry(f"sqlite:///{tmp_path}/db")) as registry:
        yield registry.engine


def age(engine, seconds):
    with engine.begin() as connection:
        connection.execute(update(OperationRow).values(seen_at=OperationRow.seen_at - seconds))


def test_only_a_silent_owner_is_replaced_and_it_cannot_store_its_outcome_afterwards(engine):
    table = OperationTable(engine)
    table.add(PIPELINE, "key", {}, "first")
    first = table.find(key="key")
    assert not table.update_if_abandoned(first, owner="second")
    age(engine, SILENT_S_MAX + 1)
    assert table.update_if_abandoned(first, owner="second")
    assert not table.update_if_abandoned(first, owner="third")
    assert not table.update(first, state=FAILED)
    second = table.find(key="key")
    assert table.update(second, state=SUCCEEDED)
    assert not table.update(second, state=FAILED)


def test_a_key_is_kept_for_thirty_days(engine):
    table = OperationTable(engine)
    for owner, seconds, kept in (("first", 0, "first"), ("second", KEPT_S - 60, "first"), ("third", 120, "third")):
        age(engine, seconds)
        table.add(PIPELINE, "key", {}, owner)
        assert kept == table.find(key="key").owner
