"""The process that exports a query to Spark. It runs the stored script until that starts the query, and no further."""

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace

from pyspark.sql import DataFrame

from pipelines.admin.export_point import ExportPoint, export_point, stored_pages
from pipelines.checkpoint.export import LastBatch, NewCheckpoint
from pipelines.checkpoint.position import SourceOffsets
from pipelines.config.settings import Settings
from pipelines.delivery.local_paths import require_shared
from pipelines.host.child import Worker, report_progress
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.embedded import execute
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.statement import Job, add_query
from pipelines.script_runtime.hosting.creations import remains_notices
from pipelines.script_runtime.hosting.failures import masked_error
from pipelines.script_runtime.idle_script import IdleScript
from pipelines.script_runtime.queries.exported import require_not_continued
from pipelines.script_runtime.queries.shared_checkpoints import SharedCheckpoints
from pipelines.scripts.compiler.catalyst import kafka_sources
from pipelines.scripts.compiler.planner import PlannedQuery, own_checkpoint
from pipelines.scripts.compiler.query import CompiledQuery
from pipelines.scripts.deployment.notices import merged
from pipelines.scripts.spark_state.export import STEPS, QueryExport, not_exportable
from pipelines.scripts.spark_state.exportable import why_not_exportable
from pipelines.scripts.spark_state.query import root_cause
from pipelines.spark import jvm
from pipelines.spark.cluster import is_cluster
from pipelines.spark.errors import SPARK_ERRORS
from pipelines.spark.hadoop import Folder
from pipelines.tables.checkpoints import last_written
from pipelines.tables.formats import is_file_format
from pipelines.tables.open import open_sink
from statestore.errors import InvalidInput, RollforwardError, Unavailable
from statestore.runtime import logs

_BAR_WIDTH = 20


@dataclass(frozen=True)
class ExportRequest:
    """Export the `query` of the pipeline `row`, as of `point`, to the folder `location`."""

    row: PipelineDefinition
    settings: Settings
    query: str
    point: ExportPoint
    location: str


@dataclass(frozen=True)
class Exported:
    """A published checkpoint, from which Spark continues after `batch`. `is_own_location`: the script names that folder."""

    location: str
    batch: int
    entries: int
    watermark_ms: int
    is_own_location: bool
    warnings: tuple[str, ...] = ()


class Exporter:
    """Carries out a request. `on_progress` shows progress, given a step and a detail."""

    def __init__(self, request: ExportRequest, on_progress: Callable[[str, str], None]) -> None:
        self._request, self._on_progress = request, on_progress
        self.idle = IdleScript(request.row, request.settings)
        self._script, self._chains = self.idle.script, deployed_chains(request.row)
        self.work, self.secrets = self.idle.work, self.idle.secrets

    def run(self) -> Exported:
        """Run the script, and export its query. Raises `RollforwardError`."""
        self._on_step(0, "starting the script")
        query = self._request.query
        failure = self.idle.run_until([query])
        if query not in self.idle.started:
            reason = "the script does not start it before it waits for its queries"
            raise self.idle.explained(failure or not_exportable(query, reason))
        try:
            return self._export(*self.idle.started[query])
        except (*SPARK_ERRORS, OSError) as error:
            cause = str(error) if isinstance(error, OSError) else root_cause(error)
            raise Unavailable("the export failed", query=self._request.query, error=cause) from None

    def remove_created(self) -> None:
        """Remove what the script has created, and warn of what remains."""
        for notice in remains_notices(self.idle.remove_created()):
            logs.write_text(f"warning: {notice}\n")

    def _export(self, frame: DataFrame, planned: PlannedQuery) -> Exported:
        request, session, compiled = self._request, frame.sparkSession, planned.compiled
        assert compiled is not None
        if reason := why_not_exportable(session, compiled, planned.writer):
            raise not_exportable(request.query, reason)
        require_not_continued(session, planned, request.row.name, self._script)
        with closing(Registry(request.settings.metastore)) as registry:
            shared = SharedCheckpoints(request.row.name, registry, self.secrets)
            shared.check_export(session, request.query, request.location)
        if is_cluster(request.settings):
            require_shared(session, request.location, request.settings, query=request.query, purpose="checkpoint")
        batch, chain = self._last_batch(frame, planned), self._chains[request.query]
        checkpoint = NewCheckpoint(session, request.location)
        try:
            export = QueryExport(frame, request.query, compiled, checkpoint, self._on_step)
            entries = export.run(
                planned.writer.output_mode, batch, stored_pages(chain, request.point, request.settings)
            )
            if last_written(session, planned.writer, checkpoint.draft.url()) > batch.number:
                hint = "stop the job that writes them"
                raise InvalidInput("the sink holds later batches than the pipeline", query=request.query, hint=hint)
            self._record(checkpoint.url, batch)
        except Exception:
            checkpoint.discard()
            raise
        self._on_step(STEPS + 1, "publishing")
        checkpoint.publish(batch)
        own = own_checkpoint(session, planned.writer)
        is_own = own is not None and Folder(session, own).url() == checkpoint.url
        warnings = tuple(merged(self.idle.deletions.notices("export-state", self.secrets.masked)))
        return Exported(checkpoint.url, batch.number, entries, batch.next_watermark_ms, is_own, warnings)

    def _last_batch(self, frame: DataFrame, planned: PlannedQuery) -> LastBatch:
        point, session = self._request.point, frame.sparkSession
        assert planned.compiled is not None
        number = point.batch_id
        sink = open_sink(session, planned.writer)
        if is_file_format(sink.spec.format):
            # A file sink numbers its batches itself.
            number = sink.last_batch("")
            if number < 0:
                raise not_exportable(self._request.query, "the folder of its file sink has no `_spark_metadata`")
        sources = list(_source_offsets(frame, planned.compiled, point))
        time_ms = point.planned.processing_ms
        return LastBatch(point.query_id, number, time_ms, point.watermark_ms, point.next_watermark_ms, sources)

    def _record(self, location: str, batch: LastBatch) -> None:
        """Tell later drivers of the export. This precedes the publication, so that no kill leaves an unknown checkpoint."""
        request = self._request
        script = replace(self._script, queries=(), exports=((request.query, location, batch.query_id),))
        execute(add_query(request.row.name, Job(script.to_json(), ())), request.settings)
        if export_point(self._chains[request.query], request.settings) != request.point:
            hint = f"run `rollforward stop {request.row.name}`, and export again"
            raise InvalidInput("the pipeline has run during the export", query=request.query, hint=hint)

    def _on_step(self, step: int, detail: str) -> None:
        done = _BAR_WIDTH * step // (STEPS + 1)
        self._on_progress(f"[{'#' * done:-<{_BAR_WIDTH}}] {self._request.query}", detail)


def _source_offsets(frame: DataFrame, compiled: CompiledQuery, point: ExportPoint) -> Iterator[SourceOffsets]:
    """The end offsets of each `readStream`. The engine has one input for each topic of each distinct set of options."""
    for options in kafka_sources(frame):
        offsets: SourceOffsets = {}
        for each in sorted(point.planned.ranges, key=lambda each: (each.topic, each.partition)):
            if compiled.source_options[each.input] == options:
                offsets.setdefault(each.topic, {})[str(each.partition)] = each.end
        assert offsets, "Spark would read a source without offsets from its beginning"
        yield offsets


class ExportWorker(Worker):
    """The child process."""

    def __init__(self, request: ExportRequest) -> None:
        logs.json_to_stderr()
        self._exporter = Exporter(request, report_progress)
        logs.mask_with(self.masked)

    def run(self) -> Exported:
        try:
            with logs.only_warnings():
                return self._exporter.run()
        except RollforwardError as error:
            raise masked_error(error, self._exporter.secrets) from None

    def close(self) -> None:
        try:
            self._exporter.remove_created()
        finally:
            jvm.discard(self._exporter.work)

    def masked(self, text: str) -> str:
        return self._exporter.secrets.masked(text)
