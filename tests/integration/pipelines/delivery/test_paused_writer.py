"""A driver that is paused inside its transaction does not block its successor's PostgreSQL sink."""

from contextlib import closing

import psycopg2
import pyarrow as pa
import pytest

from pipelines.delivery.sql import postgres as sink
from pipelines.delivery.sql.target import Changes
from pipelines.plan.sink import SinkColumn
from pipelines.plan.types import BIGINT
from pipelines.tables.ledger import WriteKey


@pytest.mark.parametrize("pause", ["before the commit", "inside the copy"])
def test_the_successor_writes_the_batch_and_the_paused_driver_cannot(postgres, unique, monkeypatch, pause):
    changes = Changes(WriteKey(unique, "p/q", 0, "sink"), pa.table({"n": [7]}))

    def target():
        made = sink.PostgresTarget("sink", [SinkColumn("n", "n", BIGINT, False)], postgres.url, unique)
        made.prepare()
        return closing(made)

    def take_over(*_):
        monkeypatch.undo()
        with target() as successor:
            successor.write(changes, rejects_max=0)

    class PausedRows(sink.BytesIO):
        def read(self, size):
            if self.tell() == 0:
                take_over()
            return super().read(size)

    monkeypatch.setattr(sink, *(("reach", take_over) if pause == "before the commit" else ("BytesIO", PausedRows)))
    with target() as paused, pytest.raises(psycopg2.Error):
        paused.write(changes, rejects_max=0)
    assert [(7,)] == postgres.sql(f"SELECT n FROM {unique}")
