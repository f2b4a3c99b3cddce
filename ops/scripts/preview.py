"""Shows what deploying a script would do to the rows, here or on the pipeline's agent. Nothing real is changed."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from ops.machine.environment import Progress, with_spark
from ops.mailbox import client
from ops.mailbox.tables import PREVIEW
from ops.scripts.deploy import prepare_inspection
from ops.scripts.preview_json import rejected_json, report_json
from ops.scripts.preview_run import PreviewRun
from ops.scripts.preview_space import scratch_space
from pipelines.compare.preview.case import Pins, Reached
from pipelines.compare.preview.members import choose_members, pins_of
from pipelines.compare.preview.outputs import key_of
from pipelines.compare.preview.report import Trial
from pipelines.config.names import require_name
from pipelines.config.settings import Settings
from pipelines.metastore.embedded import require_current
from pipelines.metastore.membership import require_member
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.rewinds import unfinished_error
from pipelines.scripts.deployment import shared_variables, stored_code
from pipelines.scripts.deployment.bundle import Bundle
from pipelines.scripts.deployment.definition import Request
from pipelines.scripts.deployment.lineage import resolve_queries
from pipelines.spark.root_cause import record_of
from statestore.errors import InvalidConfig, InvalidInput

# The fields of a `Request` that an agent needs besides the code and the variables.
_SENT = (
    *("require", "start_from", "deterministic", "time_columns", "keeps_undelivered", "idempotent", "destinations"),
    *("start_fresh", "written_tables", "read_tables", "on_error", "allow_differences"),
)


@dataclass(frozen=True)
class Options:
    """The options of `deploy --preview`. Each of the `calls` is `[PIPELINE.]QUERY`."""

    since_ms: int | None = None
    downstream: bool = False
    calls: tuple[str, ...] = ()


def preview_script(
    request: Request,
    options: Options,
    settings: Settings,
    registry: Registry,
    on_progress: Progress,
    *,
    has_samples: bool,
) -> dict[str, Any]:
    """The report, as JSON. That of an agent never has samples. Raises `RollforwardError` if the preview cannot run."""
    row = _previewed(settings, registry, request.pipeline)
    request, settings = replace(request, replaces=True, is_dry_run=True), with_spark(settings, on_progress)
    options = replace(options, calls=resolve_queries(registry.pipelines(), row.name, options.calls))
    members = choose_members(settings, registry, row, since_ms=options.since_ms, downstream=options.downstream)
    if unknown := sorted(set(options.calls) - {each.name for each in members}):
        hint = "add --downstream, or leave it out"
        raise InvalidInput("--call names a query that the preview does not run", query=unknown[0], hint=hint)
    if settings.agent:
        return _on_agent(request, options, row, settings, registry, on_progress)
    pins = pins_of(members)
    trial = Trial(row.name, members, frozenset(options.calls), frozenset(map(key_of, (*pins.versions, *pins.times))))
    with scratch_space(settings, pins, on_progress) as space:
        report = PreviewRun(request, trial, settings, registry, space).run()
    return report_json(row, trial, report, has_samples=has_samples)


def preview_sent(
    pipeline: str, sent: Mapping[str, Any], settings: Settings, registry: Registry, on_progress: Progress
) -> dict[str, Any]:
    """In an agent: the preview that a caller has `sent`."""
    bundle = Bundle.read(stored_code.decode(settings, pipeline, sent["code"]))
    values = {} if sent["variables"] is None else shared_variables.unsealed(settings, pipeline, sent["variables"])
    fields: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value for name, value in sent["request"].items()
    }
    request = Request(pipeline, Path(bundle.script), variables=values, options=bundle.options, stored=bundle, **fields)
    options = Options(**{**sent["options"], "calls": tuple(sent["options"]["calls"])})
    return preview_script(request, options, settings, registry, on_progress, has_samples=False)


def _previewed(settings: Settings, registry: Registry, pipeline: str) -> PipelineDefinition:
    require_current(settings)
    require_member(registry.engine)
    row = registry.find(require_name(pipeline, "pipeline"))
    if row is None or row.script is None:
        hint = "`rollforward compare` checks a script before its first deploy"
        raise InvalidInput("a preview needs a deployed PySpark script to compare with", pipeline=pipeline, hint=hint)
    if row.rewind is not None:
        raise unfinished_error(pipeline)
    return row


def _on_agent(
    request: Request,
    options: Options,
    row: PipelineDefinition,
    settings: Settings,
    registry: Registry,
    on_progress: Progress,
) -> dict[str, Any]:
    """As for a deploy, the script first runs here, which shows the files and the variables that it needs."""
    script = prepare_inspection(request, settings, registry)
    on_progress(row.name, "running the script until it waits for its queries")
    with scratch_space(settings, Pins(), on_progress) as space, space.side("after", script, is_new=True) as child:
        try:
            reached: Reached = space.result(child)
            code = stored_code.encode(settings, registry, row.name, reached.inspection.archive)
        except (InvalidInput, InvalidConfig) as error:
            return rejected_json(row, record_of(error))
    values, is_shared = reached.inspection.variables, shared_variables.is_enabled(settings)
    sent = {
        "code": code,
        "variables": shared_variables.sealed(settings, row.name, values) if is_shared else None,
        "request": {name: getattr(request, name) for name in _SENT},
        "options": asdict(options),
    }
    report = dict(client.ask_group(registry, settings.agent, PREVIEW, row.name, on_progress, sent=sent))
    if values and not is_shared:
        report["notices"].append(f"as after a deploy, the agent has used its own values of {', '.join(sorted(values))}")
    return report
