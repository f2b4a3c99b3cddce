"""Builds in scratch space the Spark checkpoint that a query had, or would have had, at a restore point."""

import uuid
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from pyspark.sql import DataFrame

from pipelines.checkpoint.entries import kafka_offsets
from pipelines.checkpoint.export import LastBatch, NewCheckpoint
from pipelines.checkpoint.move_back import MovableCheckpoint
from pipelines.checkpoint.position import SourceOffsets
from pipelines.checkpoint.source_lines import with_offset
from pipelines.compare.case import Offsets
from pipelines.compare.offsets import Selection, trigger_bounds
from pipelines.compare.preview.case import STEPS, Start
from pipelines.config.settings import Settings
from pipelines.delivery.stage import DELIVERY
from pipelines.metastore.deploy import DeployedStage
from pipelines.operators.rerouting.tasks import Page
from pipelines.reads.as_of import past_version
from pipelines.reads.store_reader import entries_of
from pipelines.scripts.compiler.catalyst import kafka_sources
from pipelines.scripts.compiler.planner import PlannedQuery, has_state
from pipelines.scripts.compiler.query import CompiledQuery
from pipelines.scripts.compiler.watermark_clock import USED, WATERMARK
from pipelines.scripts.spark_state.export import QueryExport
from pipelines.scripts.spark_state.exportable import why_not_exportable
from pipelines.tables.base import Table
from pipelines.tables.formats import is_file_format
from pipelines.tables.open import open_sink
from pipelines.tables.writer import Writer
from pipelines.undo.points import position_of
from pipelines.undo.state import opened_state
from statestore.errors import InvalidInput
from statestore.kafka.admin import Admin, Topic
from statestore.log.batch_log import slot_of
from statestore.snapshots.points import RestorePoint

# A function may give Delta its batch id, which then has to be above all that the deployed query has had.
_LATER_BATCHES = 1_000_000


class Starts:
    """For the deployed revision of one query, whose checkpoint goes to `folder`."""

    def __init__(self, settings: Settings, frame: DataFrame, planned: PlannedQuery, folder: Path) -> None:
        self._settings, self._frame, self._planned, self._folder = settings, frame, planned, folder
        self._session, self._location = frame.sparkSession, f"file:{folder}"
        self._admin = Admin(settings.kafka_config())

    def at(self, point: RestorePoint, chain: Sequence[DeployedStage], why_empty: str) -> Start:
        """`chain` has its stages on the engine. With a reason `why_empty`, their state is not exported."""
        if self._planned.compiled is None:
            start = self._on_spark(point)
        else:
            start = self._on_engine(self._planned.compiled, point, chain, why_empty)
        return replace(start, kafka_ends=self._kafka_ends(start.lines))

    def _on_spark(self, point: RestorePoint) -> Start:
        position = position_of(point)
        with opened_state(self._session, self._settings, position, verifies=False) as state:
            MovableCheckpoint(self._session, self._location).move_back(
                position.query_id,
                point.batch,
                position.offsets,
                self._file_sink(),
                known_batch=point.batch,
                state=state,
            )
        return Start(tuple(position.offsets), self._folder)

    def _on_engine(
        self, compiled: CompiledQuery, point: RestorePoint, chain: Sequence[DeployedStage], why_empty: str
    ) -> Start:
        sources = list(self._source_offsets(compiled, point, chain[0]))
        lines = tuple(with_offset("", each) for each in sources)
        if not has_state(compiled):
            MovableCheckpoint(self._session, self._location).move_back(
                str(uuid.uuid4()), point.batch, lines, self._file_sink(), known_batch=point.batch
            )
            return Start(lines, self._folder)
        progress = point.stages[-2 if chain[-1].stage.kind == DELIVERY else -1].progress
        if point.batch < 0:
            return Start(lines, None)
        # The sink does not matter, since nothing continues from this checkpoint.
        obstacle = why_not_exportable(self._session, compiled, Writer("noop"))
        if why_empty := why_empty or (obstacle and f"its state cannot be exported to Spark, because {obstacle}"):
            return Start(lines, None, why_empty=why_empty)
        sink = self._file_sink()
        number = point.batch + _LATER_BATCHES if sink is None else max(1, sink.last_batch(""))
        watermarks = progress.get(USED, 0), progress.get(WATERMARK, 0)
        batch = LastBatch(str(uuid.uuid4()), number, point.at_ms, *watermarks, sources)
        checkpoint = NewCheckpoint(self._session, self._location)
        export = QueryExport(self._frame, point.query, compiled, checkpoint, lambda _step, _detail: None)
        try:
            export.run(self._planned.writer.output_mode, batch, self._pages(point, chain))
        except InvalidInput as error:
            reason = error.fields.get("reason", error.message)
            return Start(lines, None, why_empty=f"its state cannot be exported to Spark: {reason}")
        checkpoint.publish(batch)
        return Start(lines, self._folder)

    def _source_offsets(
        self, compiled: CompiledQuery, point: RestorePoint, first: DeployedStage
    ) -> Iterator[SourceOffsets]:
        """Those of each `readStream`. The engine has one input for each topic of each distinct set of options."""
        inputs = first.stage.read_inputs
        topics = self._described({each.topic for each in inputs.values()})
        for options in kafka_sources(self._frame):
            own = {number: each.topic for number, each in inputs.items() if compiled.source_options[number] == options}
            yield {
                topic: {
                    str(partition): point.stages[0].offset_of(slot_of(number, partition))
                    for partition in range(topics[topic].partitions)
                }
                for number, topic in own.items()
            }

    def _pages(self, point: RestorePoint, chain: Sequence[DeployedStage]) -> Iterator[Page]:
        for deployed, then in zip(chain, point.stages, strict=True):
            if deployed.stage.stores:
                with past_version(deployed, self._settings, point=then) as version:
                    for task in version.cut.tasks:
                        for entries in entries_of(version.task(task.spec), task.spec.store):
                            yield entries.column(0), entries.column(1)

    def _described(self, topics: Collection[str]) -> Mapping[str, Topic]:
        found = self._admin.describe(list(topics))
        if missing := sorted(set(topics) - found.keys()):
            raise InvalidInput("a source topic does not exist", topic=missing[0])
        return found

    def _file_sink(self) -> Table | None:
        sink = open_sink(self._session, self._planned.writer)
        return sink if is_file_format(sink.spec.format) and sink.path else None

    def _kafka_ends(self, lines: Sequence[str]) -> tuple[Offsets, ...]:
        topics = kafka_offsets(lines)
        if not topics:
            return ()
        # A partition that the query has not begun is not read.
        ends = {
            name: self._admin.ends(name, partitions=each.partitions) for name, each in self._described(topics).items()
        }
        starts = {(topic, partition): at for topic, each in ends.items() for partition, at in each.items()}
        starts |= {(topic, partition): at for topic, each in topics.items() for partition, at in each.items()}
        bounds = trigger_bounds(self._admin, topics, Selection(), starts)
        return (*bounds[1:], *[bounds[-1]] * STEPS)[:STEPS]
