"""Rebuilds the lost or damaged checkpoint of a query on Spark from its newest restore point, where that is exact.

It is exact if no later batch can have reached the sink. A sink with a log shows that itself. For any other, the run that
has ended at the point must be the last that the metastore has recorded, and each start is recorded before it reaches Spark.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from pyspark.sql import SparkSession

from pipelines.checkpoint import state
from pipelines.checkpoint.files import CheckpointFiles, last_planned
from pipelines.checkpoint.move_back import MovableCheckpoint
from pipelines.checkpoint.state_folder import StateFolder, state_folder, work_folder
from pipelines.config.masking import without_secrets
from pipelines.config.settings import Settings
from pipelines.metastore.checkpoint_uses import CheckpointUse
from pipelines.spark.hadoop import in_parallel
from pipelines.spark.scala import active
from pipelines.tables.formats import CommitLog, format_named
from pipelines.tables.marks import marked_location, restorable_sink
from pipelines.tables.open import open_folder, open_sink
from pipelines.tables.writer import Writer
from pipelines.undo.history import PointHistory
from pipelines.undo.points import SparkPosition
from pipelines.undo.state import opened_state
from statestore.errors import InvalidInput
from statestore.failpoints import reach
from statestore.snapshots.points import RestorePoint


def shows_batches(session: SparkSession, writer: Writer) -> bool:
    """Whether the sink has a log of the batches that it holds."""
    return format_named(open_sink(session, writer).spec.format).log is not CommitLog.NONE


@dataclass(frozen=True)
class Rebuild:
    """For the checkpoint at `location`, of which the metastore has `use`. `point` is the newest of the `points`."""

    session: SparkSession
    writer: Writer
    location: str
    use: CheckpointUse
    points: PointHistory
    point: RestorePoint
    settings: Settings

    @property
    def _position(self) -> SparkPosition:
        return SparkPosition.from_json(self.point.position)

    @property
    def _checkpoint(self) -> MovableCheckpoint:
        return MovableCheckpoint(self.session, self.location)

    def state_damage(self) -> str:
        """Why Spark cannot load the state; empty if nothing shows that. The logs must be whole."""
        if self._position.state is None or (last := self._checkpoint.committed()) is None:
            return ""
        with work_folder(self.session) as work:
            folder = state_folder(CheckpointFiles(self.session, self.location), work)
            try:
                return self._changed_file(folder, _needed_files(folder, last.batch))
            except state.IncompleteState as error:
                return str(error)
            except state.UnknownState:
                return ""

    def _changed_file(self, folder: StateFolder, names: Sequence[str]) -> str:
        if not self._checkpoint.continues(self._position.query_id, self.point.batch):
            return ""
        try:
            with opened_state(self.session, self.settings, self._position, verifies=False) as copy:
                name = "" if copy is None else copy.changed_file(folder, names)
        except InvalidInput:
            # The point itself is damaged, and proves nothing.
            return ""
        return name and f"{name} has changed"

    def why_inexact(self, shown_location: str) -> str:
        """Why a rebuild could lose or repeat rows; empty if it cannot."""
        if self._position.locations.checkpoint != shown_location:
            return "its newest restore point is of another location"
        if self._is_in_another_rewind():
            return "an abandoned rewind has begun to change it"
        if shows_batches(self.session, self.writer):
            with active(self.session):
                is_exact = self._sink_ends_at_point()
            return "" if is_exact else "its sink does not end where its newest restore point does"
        if self.points.has_stopped_at(self.point.batch, self.use.start_id) and not self._has_later_batch():
            return ""
        return "its sink may have batches from after its newest restore point"

    def _is_in_another_rewind(self) -> bool:
        checkpoint = self._checkpoint
        if checkpoint.is_empty() or not checkpoint.is_readable():
            return False
        return checkpoint.planned().rewound_to not in (None, self.point.batch)

    def _has_later_batch(self) -> bool:
        """Whether what is left of the log shows one. Another job than a driver may have used the checkpoint."""
        last = last_planned(self.session, self.location)
        return last > max(self.point.batch, self.points.last_batch()) and not (
            self._checkpoint.is_readable() and self._checkpoint.planned().rewound_to == self.point.batch
        )

    def _sink_ends_at_point(self) -> bool:
        mark, table = self.point.sink, restorable_sink(self.session, self.writer)
        if mark is not None and table is not None:
            if without_secrets(marked_location(table)[1]) != mark.get("url"):
                return False
            try:
                if not table.restorable().has_changed(mark, None):
                    return True
            except InvalidInput:
                # That rules out a rewind, but the sink's last batch may still be the point's.
                pass
        # A backfill or another writer has changed it, or it has no marks.
        query_id = self._position.query_id
        last = open_sink(self.session, self.writer).last_batch(query_id)
        return self.use.query_id == query_id and last == self.point.batch >= 0

    def run(self, on_number: Callable[[int], None]) -> None:
        """Rebuild it. `on_number` gets its last batch id. Raises `InvalidInput` if the point's files are damaged."""
        position, checkpoint = self._position, self._checkpoint

        def numbered(number: int) -> None:
            self.points.undo_after(self.point, position.query_id, until=number)
            on_number(number)
            reach("spark-rebuild.numbered")

        # What is left of the checkpoint is deleted only for a whole copy.
        with opened_state(self.session, self.settings, position, verifies=not checkpoint.is_empty()) as copy:
            checkpoint.discard()
            sink = open_folder(self.session, position.locations.file_sink) if position.locations.file_sink else None
            known = max(self.points.last_batch(), self.use.rebuilt_as or -1)
            checkpoint.move_back(
                position.query_id,
                self.point.batch,
                position.offsets,
                sink,
                known_batch=known,
                state=copy,
                on_number=numbered,
            )


def _needed_files(folder: StateFolder, batch: int) -> list[str]:
    if not (operators := state.operators_of(folder, batch)):
        raise state.IncompleteState(f"its folder {state.STATE} is missing")
    for each in operators:
        each.require_all_stores()
    stores = [store for each in operators for store in each.stores]
    chains = in_parallel(lambda store: state.files_to_load(folder, store, batch + 1), stores)
    return [name for chain in chains for name in chain]
