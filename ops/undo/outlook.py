"""What a rewind of each query will need, as far as a deploy can tell. The rewind itself also checks points and input."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import starmap
from typing import Any

from pipelines.admin.past_commit import why_not_rewritable
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.pipeline_body import StageEntry, empty_body
from pipelines.metastore.registry import PipelineDefinition, Registry, definition_of
from pipelines.metastore.standing_warnings import OTHER_EDIT, OTHER_WRITER, StandingWarnings
from pipelines.plan.refs import is_unknown_command
from pipelines.plan.replay import Cause, ReplayVerdict
from pipelines.plan.sql_plan import SqlPlan, sql_plan_of
from pipelines.plan.sql_replay import sql_verdict
from pipelines.plan.targets import is_declarable
from pipelines.scripts.deployment.declared_tables import WRITES, Targets, writes_option
from pipelines.scripts.deployment.definition import Inspection, QueryRecord
from pipelines.scripts.deployment.lineage import (
    other_writers,
    records_of,
    spark_readers,
    stream_readers,
    topic_readers,
)
from pipelines.tables.formats import DELTA, format_named
from pipelines.undo.differences import against_every_rewind, cut_back_tables, keeps_rows, of_joiners
from pipelines.undo.points import KEEPS_NO_CHECKPOINT
from pipelines.undo.reader_needs import DIFFERENCES, DOWNSTREAM, REPEATS, downstream_needs
from pipelines.undo.readers import why_not_taken
from pipelines.undo.sink_plan import Effect, SinkPlan, plain_sink_plan, sql_sink_plan
from pipelines.undo.sql_sinks import sql_copies
from statestore.kafka.admin import Admin

_EFFECTS = {
    Effect.REMOVED: "removes the rows",
    Effect.CORRECTED: "corrects the rows",
    Effect.RESENT: "sends rows again",
}
_STAY = "its sink keeps the rows of the first pass"


@dataclass(frozen=True)
class Outlook:
    """How a query can be undone.

    obstacle: why every rewind of it is rejected; empty if it is not.
    needs: the options that every rewind needs, each with its reason.
    risks: what makes some rewinds need `--allow-differences`.
    limits: what else holds for some rewinds.
    """

    effect: Effect | None = None
    obstacle: str = ""
    needs: Mapping[str, str] = field(default_factory=dict)
    risks: tuple[str, ...] = ()
    limits: tuple[str, ...] = ()

    @property
    def cell(self) -> str:
        """The outlook in a few words."""
        if self.effect is None:
            return "not possible"
        flags = " and ".join(dict.fromkeys(option.split()[0] for option in self.needs))
        return f"needs {flags}" if flags else _EFFECTS[self.effect] + ", with limits" * bool(self.risks or self.limits)

    @property
    def has_limits(self) -> bool:
        """Whether there is more to say than the `cell`. Rows that stay in a sink need no explanation."""
        return bool(self.obstacle or self.risks or self.limits or set(self.needs.values()) - {_STAY})

    def describe(self) -> str:
        """The outlook on one line, with its reasons."""
        if self.effect is None:
            return f"not possible, because {self.obstacle}"
        needs = [f"needs {option}, because {reason}" for option, reason in self.needs.items()]
        risks = (f"needs {DIFFERENCES} if {each}" for each in self.risks)
        return "; ".join([*(needs or [_EFFECTS[self.effect]]), *risks, *self.limits])

    def to_json(self) -> dict[str, Any]:
        about = {"effect": self.effect and self.effect.value, "needs": list(self.needs), "text": self.describe()}
        return {"possible": self.effect is not None, **about}


def script_outlooks(
    settings: Settings, registry: Registry, pipeline: str, found: Inspection, before: PipelineDefinition | None = None
) -> dict[str, Outlook]:
    """The outlook of each query that a deploy has `found`, whether or not that is stored.

    before: the pipeline before that deploy, whose driver has seen what its functions and others write.
    """
    entries: list[StageEntry] = [
        {"plan": stage.text, "batches_topic_id": "", "changelog_topic_id": ""} for stage in found.stages
    ]
    row = definition_of(pipeline, {**empty_body(), "script": found.script.to_json(), "queries": entries}, None)
    rows = [row, *(each for each in registry.pipelines() if each.name != pipeline)]
    seen = {each.name: each.seen_targets for each in (records_of(before) if before else ())}
    warnings = StandingWarnings(registry.engine).of(before) if before else []
    outlooks = {}
    for record in found.script.queries:
        outlook = _of_targets(settings, rows, found, record, Targets(record.declared_tables, seen.get(record.name, ())))
        known = (
            each.text for each in warnings if each.query == record.name and each.kind in (OTHER_WRITER, OTHER_EDIT)
        )
        outlooks[record.name] = replace(outlook, limits=(*outlook.limits, *(each.removesuffix(".") for each in known)))
    return outlooks


def sql_outlooks(settings: Settings, registry: Registry, row: PipelineDefinition) -> dict[str, Outlook]:
    """The outlook of each query of a deployed SQL pipeline."""
    rows = [row, *(each for each in registry.pipelines() if each.name != row.name)]
    plans = {name: sql_plan_of(chain[-1].stage) for name, chain in deployed_chains(row).items()}
    return {name: _of_sql(settings, rows, name, plan) for name, plan in plans.items() if plan is not None}


def _of_targets(
    settings: Settings, rows: Sequence[PipelineDefinition], found: Inspection, record: QueryRecord, targets: Targets
) -> Outlook:
    """With what its function has been seen to write so far."""
    outlook, undeclared = _of_script(settings, rows, found, record), targets.undeclared
    if not record.declared.sink.is_batch_function or outlook.effect in (None, Effect.RESENT):
        return outlook
    if others := [each for each in undeclared if not is_declarable(each)]:
        obstacle = f"its foreachBatch function writes to {', '.join(others)}, which {WRITES} cannot declare"
        return Outlook(obstacle=obstacle) if record.declared_tables else outlook
    if undeclared:
        tables = (*record.declared_tables, *undeclared)
        promised = _of_script(settings, rows, found, replace(record, declared_tables=tables, outputs=tables))
        if promised.effect is None and not record.declared_tables:
            return outlook
        need = {writes_option(record.name, tables): f"its foreachBatch function writes {', '.join(undeclared)}"}
        outlook = replace(promised, needs={**need, **promised.needs})
    commands = [target for target, _ in targets.seen if is_unknown_command(target)]
    if commands and outlook.effect is Effect.REMOVED:
        return replace(
            outlook, needs={**outlook.needs, REPEATS: f"its foreachBatch function runs the {', the '.join(commands)}"}
        )
    return outlook


def _of_script(
    settings: Settings, rows: Sequence[PipelineDefinition], found: Inspection, record: QueryRecord
) -> Outlook:
    name, verdict = record.name, record.verdict
    if record.rewind_obstacle or verdict is None:
        return Outlook(obstacle=record.rewind_obstacle or "its plan could not be analysed")
    if record.starts_afresh:
        return Outlook(obstacle=KEEPS_NO_CHECKPOINT)
    if not (verdict.can_remove_rows or record.declared_tables):
        stages, unsafe = [each for each in found.stages if each.query == name], found.unsafe_functions.get(name)
        sink = plain_sink_plan(found.script, record, stages, is_safe=not unsafe)
        return _outlook(
            settings,
            rows,
            name,
            record.topic,
            verdict,
            sink,
            f"its foreachBatch function {unsafe}" if unsafe else _STAY,
        )
    if verdict.sink_obstacle:
        return Outlook(obstacle=verdict.sink_obstacle)
    readers = [(each, location) for location in record.outputs for each in stream_readers(rows, location)]
    if obstacle := next(filter(None, starmap(why_not_taken, readers)), ""):
        return Outlook(obstacle=f"its sink has a reader: {obstacle}")
    limits = []
    for location in record.outputs:
        if others := other_writers(rows, location, f"{rows[0].name}.{name}"):
            if stream_readers(rows, location):
                return Outlook(obstacle=f"its sink has a reader, and is also written by {others}")
            if not (record.declared_tables or format_named(record.used.sink.format or DELTA).has_versions):
                return Outlook(obstacle=f"its sink is also written by {others}")
            limits.append(f"is rejected unless both it and {others} only append to {location}")
    outlook = _outlook(settings, rows, name, "", verdict, SinkPlan(Effect.REMOVED, record.sink, ""), _STAY)
    if not readers or outlook.effect is None:
        return replace(outlook, limits=tuple(limits))
    names = ", ".join(dict.fromkeys(each.name for each, _ in readers))
    needs = {
        DOWNSTREAM: f"its sink is the source of {names}",
        **dict(downstream_needs(rows, record.outputs)),
        **outlook.needs,
    }
    return replace(outlook, needs=needs, limits=tuple(limits))


def _of_sql(settings: Settings, rows: Sequence[PipelineDefinition], name: str, plan: SqlPlan) -> Outlook:
    query = plan.query
    if (single := deployed_chains(rows[0])[name][-1].sql) is not None and not single.stateless:
        source = Admin(settings.kafka_config()).describe([single.source.topic]).get(single.source.topic)
        if why := why_not_rewritable(single, source_partitions=0 if source is None else source.partitions):
            return Outlook(obstacle=why)
    sink = sql_sink_plan(query.output_topic, is_table=query.changelog or not query.stateless)
    sink = replace(sink, copies=sql_copies(settings, rows[0], rows[0], query.output_topic))
    return _outlook(settings, rows, name, query.output_topic, sql_verdict(plan), sink, _STAY)


def _outlook(
    settings: Settings,
    rows: Sequence[PipelineDefinition],
    query: str,
    topic: str,
    verdict: ReplayVerdict,
    sink: SinkPlan,
    stays: str,
) -> Outlook:
    """`rows` are all pipelines, beginning with the query's. `stays` is why its sink would get rows twice."""
    if settings.snapshot_config() is None:
        return Outlook(obstacle="snapshots are turned off")
    row, needs = rows[0], {REPEATS: stays} if sink.needs_allow_repeats else {}
    if topic and (readers := topic_readers(rows, topic, except_of_tables=True)):
        return Outlook(obstacle=f"its topic is the source of {', '.join(readers)}")
    if topic and (readers := spark_readers(rows, topic)):
        needs.setdefault(REPEATS, f"its topic is the source of {', '.join(readers)}")
    can_lose = not keeps_rows(row, query, sink)
    if can_lose and (reasons := against_every_rewind(verdict)):
        needs[f"{DIFFERENCES} {row.name}.{query}"] = "; and ".join(reasons)
    for location in cut_back_tables(settings, row, query, sink):
        for each in of_joiners(rows, location):
            needs.setdefault(f"{DIFFERENCES} {each.query}", "that query joins this one's sink")
    return Outlook(sink.effect, "", needs, tuple(_risks(verdict)) if can_lose else ())


def _risks(verdict: ReplayVerdict) -> Iterator[str]:
    if Cause.RATE_LIMIT in verdict.causes:
        yield "maxOffsetsPerTrigger would split the replay of several partitions"
    if tables := ", ".join(each.location for each in verdict.joins if each.location and not verdict.has_opaque_join):
        yield f"{tables} has changed since the restore point"
