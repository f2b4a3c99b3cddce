"""Keeps a backfill through a function from bringing back rows that someone else has removed from the function's tables."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

import pyarrow as pa
from pyspark.sql import SparkSession

from pipelines.backfill.scratch import scratch_database
from pipelines.backfill.scripts.analysis import Analysis, ScriptQuery
from pipelines.backfill.scripts.through_function import FunctionBackfill
from pipelines.plan.rejected_ranges import allow_flag
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.spark.arrow_frames import frame_of
from pipelines.tables.edited_keys import EditedKeys
from pipelines.tables.owner import Owner
from statestore.errors import InvalidInput

_EDITS_SHOWN = 5


class ErasedKeys:
    """The check for one backfill, whose function writes the tables at `locations`."""

    def __init__(self, query: ScriptQuery, found: Analysis, locations: Sequence[str], session: SparkSession) -> None:
        self._query, self._session = query, session
        self._owner = Owner(f"{query.pipeline}/{query.name}", is_declared=bool(query.planned.record.declared_tables))
        self._key = list(found.key or found.groups or ())
        self._locations = locations

    def require_none_sent(self, backfill: FunctionBackfill, folder: Path) -> Iterator[None]:
        """Raise `InvalidInput`, in steps, if the backfill may send a row that was removed. `folder` is for scratch files."""
        with jvm.active(self._session):
            opened = {each: EditedKeys.at(self._session, each, self._owner) for each in self._locations}
        tables = {location: keys for location, keys in opened.items() if keys is not None}
        if not tables or (since_ms := backfill.written_from_ms()) is None:
            return
        for keys in tables.values():
            yield from keys.read(since_ms)
        if edited := {location: keys for location, keys in tables.items() if keys.edits}:
            yield from self._rehearse(edited, backfill, folder / "rehearsal")

    def _rehearse(self, edited: dict[str, EditedKeys], backfill: FunctionBackfill, folder: Path) -> Iterator[None]:
        names = [self._query.frame.columns[at] for at in self._key]
        with ExitStack() as stack:
            with jvm.active(self._session):
                are_known = {at: stack.enter_context(closing(keys)).collect(names) for at, keys in edited.items()}

            def check(rows: pa.Table) -> None:
                with jvm.active(self._session):
                    for at, keys in edited.items():
                        if not are_known[at] or keys.has_any(frame_of(self._session, rows.select(self._key))):
                            raise self._rejection(at, keys)

            folder.mkdir()
            yield from backfill.rehearse(stack.enter_context(closing(scratch_database(folder))), check)

    def _rejection(self, location: str, keys: EditedKeys) -> InvalidInput:
        return InvalidInput(
            "someone else has removed rows from the foreachBatch function's table, and the backfill may bring them back",
            table=location,
            removed_by=", ".join(map(str, keys.edits[:_EDITS_SHOWN])),
            hint=f"add {allow_flag(self._owner.name)}, which brings the removed rows back unless you first deploy a "
            "filter for them; if the function itself deletes rows, declare its table with `deploy --writes`",
        )
