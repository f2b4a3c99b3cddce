"""Says what a rewind does to the sinks of a SQL query. They are not rewound, and go on copying its result topic."""

from pipelines.config.settings import Settings
from pipelines.config.urls import FOLDER_SINKS
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan import sink as sql_sinks
from pipelines.undo.sink_plan import Effect, SinkPlan

_CORRECTED = "its rows are corrected as it follows the topic"
_REPEATED = "rows written after the point are not removed, wrong ones included, and the replay adds its own"
_LEFT = "the reverted code does not write it, so it keeps all its rows, wrong ones included"


def sql_copies(
    settings: Settings, deployed: PipelineDefinition, replaying: PipelineDefinition, topic: str
) -> tuple[SinkPlan, ...]:
    """The plans for the sinks that copy this topic. `replaying` is the definition after any revert."""
    kept = _sinks_of(replaying, topic)
    plans = []
    for target, sink in (_sinks_of(deployed, topic) | kept).items():
        name = _name_of(sink, settings)
        if target not in kept:
            plans.append(SinkPlan(Effect.REPEATED, name, _LEFT))
        elif any(column.key for column in sql_sinks.columns_of(sink)):
            plans.append(SinkPlan(Effect.CORRECTED, name, _CORRECTED))
        else:
            plans.append(SinkPlan(Effect.REPEATED, name, _REPEATED))
    return tuple(plans)


def _sinks_of(row: PipelineDefinition, topic: str) -> dict[str, sql_sinks.SinkPlan]:
    plans = (sql_sinks.sink_plan(each.stage) for each in deployed_stages(row))
    return {plan.target: plan for plan in plans if plan is not None and plan.source.topic == topic}


def _name_of(sink: sql_sinks.SinkPlan, settings: Settings) -> str:
    """Its kind and target, without its address, which may hold a password."""
    if sink.sink not in settings.sinks:
        return sink.target
    kind = settings.sinks[sink.sink].partition("+")[0]
    return f"{kind if kind in FOLDER_SINKS else 'postgresql'} {sink.target}"
