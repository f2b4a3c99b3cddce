"""The jobs that rewind a pipeline and revert its code.

A run is a preview unless `confirm` repeats the pipeline's name. The preview's plan links to the run that carries it out.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import dagster as dg
from pydantic import Field

from ops.actions.dagster_reload import Reload
from ops.dagster import markdown
from ops.dagster.deployed import current
from ops.dagster.failure import as_dagster_failure
from ops.dagster.links import commit_link
from ops.dagster.project import log_reload
from ops.dagster.run_launcher import require_lasting_machine
from ops.dagster.runs import progress_log, tag_preview, tag_run
from ops.dagster.times import AN_EXAMPLE, time_ms
from ops.machine.environment import settings_now
from ops.observability.launchpad import REVERT_JOB, REVERT_OP, REWIND_JOB, REWIND_OP, launchpad_link
from pipelines.metastore.registry import PipelineDefinition
from statestore.errors import InvalidInput

if TYPE_CHECKING:
    from ops.operations.rewind import Rewind
    from ops.operations.work import Work

# The time of a rewind grows with the state.
_TAGS = {"rollforward/managed": "true", "dagster/max_retries": "0", "dagster/max_runtime": "86400"}


class ConfirmedConfig(dg.Config):
    """Options of a job that shows a preview until it is confirmed."""

    pipeline: str = Field(description="Name of a deployed pipeline.")
    confirm: str = Field(default="", description="Repeat the pipeline's name to go ahead. Empty for a preview.")
    previewed_revision: int = Field(default=0, description="Fail if the pipeline no longer has this revision.")


class RevertConfig(ConfirmedConfig):
    """Options of the job that reverts a pipeline's code."""

    to: int = Field(default=0, description="A revision that the job asset lists. 0 for the previous one.")
    keep_undelivered: bool = Field(
        default=False,
        description="Go ahead even if a script cannot recompute the rows that its sink has not received.",
    )
    allow_differences: list[str] = Field(
        default=[], description="Accept that these queries get back an aggregate or a join column without its history."
    )


class RewindConfig(ConfirmedConfig):
    """Options of the job that rewinds a pipeline. Without a time or a revision, it finishes an interrupted rewind."""

    at: str = Field(
        default="", description=f"The time to go back to, as in {AN_EXAMPLE}. UTC, unless it has an offset."
    )
    before_revision: int = Field(default=0, description="Go back to the deploy of this revision, instead of a time.")
    revert: bool = Field(default=False, description="Also deploy the code from before `before_revision`.")
    allow_repeats: bool = Field(default=False, description="Accept sinks that get the later rows twice.")
    queries: list[str] = Field(default=[], description="Rewind only these queries. Empty for all.")
    allow_differences: list[str] = Field(
        default=[], description="Accept that these queries, each as [PIPELINE.]QUERY, can lose rows or get others."
    )
    downstream: bool = Field(default=False, description="Also rewind the queries that stream from its Delta tables.")
    writes: list[str] = Field(
        default=[],
        description="Restore these tables of foreachBatch functions, each as [PIPELINE.]QUERY=TABLE[,TABLE]. "
        "You make the promise of --writes.",
    )
    allow_lost_edits: list[str] = Field(
        default=[], description="Also undo the DELETEs and UPDATEs of others in the tables of these queries."
    )
    stop: bool = Field(
        default=False, description="Stop the pipeline before the preview. The confirmation starts it again."
    )
    previewed_plan: str = Field(default="", description="Fail if the queries or effects differ from this preview's.")


@dg.op(name=REVERT_OP, description="Gives a pipeline an earlier revision's code, and keeps its offsets and state.")
def revert_op(context: dg.OpExecutionContext, config: RevertConfig) -> dict[str, Any]:
    """Revert the pipeline, or preview that. A revert that would be rejected fails the preview too."""
    # Loading the definitions must not load Kafka's library.
    from ops.operations.revert import Revert

    operation = Revert(config.to or None, config.keep_undelivered, tuple(config.allow_differences))
    with _working(context, config) as work:
        plan = operation.plan(work, config.previewed_revision or None)
        row = plan.row
        if not config.confirm:
            link = launchpad_link(REVERT_JOB, REVERT_OP, _confirmed(config, row.revision, to=plan.target.number))
            _report_preview(context, plan.lines(), f"[Confirm the revert]({link})", row)
            return plan.to_json()
        _before_change(context, row)
        revision = operation.run(work, plan).revision
    _report(context, "unchanged" if revision == row.revision else "reverted", plan.lines())
    return {**plan.to_json(), "revision": revision}


@dg.op(name=REWIND_OP, description="Takes a pipeline's state, offsets and tables back to a restore point.")
def rewind_op(context: dg.OpExecutionContext, config: RewindConfig) -> dict[str, Any]:
    """Rewind the pipeline, or preview that. A rewind that would be rejected fails the preview too."""
    from ops.operations.rewind import Rewind
    from ops.undo.plan import Request

    with _working(context, config, stops=config.stop) as work:
        row = work.definition()
        target = time_ms("at", config.at), config.before_revision or None, config.revert
        named = tuple(config.queries), tuple(config.allow_differences)
        tables = tuple(config.writes), tuple(config.allow_lost_edits)
        request = Request(*target, config.allow_repeats, *named, config.downstream, config.previewed_plan, *tables)
        if not request.has_target and row.rewind is None:
            raise InvalidInput("the rewind has no target", hint=f"set `at`, as in {AN_EXAMPLE}, or `before_revision`")
        if not config.confirm:
            if config.stop:
                _stop_for_preview(context, Rewind(request), work)
            plan = Rewind(request).plan(work)
            accepted = _confirmed(
                *(config, plan.revision),
                previewed_plan=plan.fingerprint,
                allow_repeats=bool(plan.repeats),
                # The revert may need those of the preview.
                allow_differences=list(dict.fromkeys([*plan.request.allow_differences, *plan.differs])),
                stop=False,
                # An edit may be an erasure, which no click must bring back.
                allow_lost_edits=[],
            )
            link = launchpad_link(REWIND_JOB, REWIND_OP, accepted)
            twice = f", and write the later rows of {', '.join(plan.repeats)} twice" if plan.repeats else ""
            lossy = f", and accept that {', '.join(plan.differs)} can lose rows" if plan.differs else ""
            link = f"[Confirm the rewind{markdown.text(twice + lossy)}]({link})"
            if plan.loses_edits:
                link += markdown.text(f", after you add `allow_lost_edits: [{', '.join(plan.loses_edits)}]` there")
            _report_preview(context, plan.lines(), link, work.definition())
            return plan.to_json()
        _before_change(context, row, _downstream_of(work, row) if config.downstream else ())
        done = Rewind(request).run(work, config.previewed_revision or None)
    _report(context, "rewound", [*done.plan.lines(), *done.lines()])
    return done.to_json()


def _stop_for_preview(context: dg.OpExecutionContext, operation: Rewind, work: Work) -> None:
    operation.stop_for_preview(work)
    if work.definition().awaits_undo:
        context.log.warning(f"{work.pipeline} is stopped until you confirm the undo, or materialize its job asset")


@contextmanager
def _working(context: dg.OpExecutionContext, config: ConfirmedConfig, *, stops: bool = False) -> Iterator[Work]:
    """What the run's operation works with. Raises `InvalidInput` if the run has a confirmation of another pipeline."""
    from ops.operations.work import Work

    def on_reload(done: Reload) -> None:
        context.log.info(f"Revision {registry.pipeline(name).revision} of {name} is deployed")
        log_reload(context, done)

    settings = settings_now()
    with as_dagster_failure(), current(settings) as registry:
        name = registry.pipeline(config.pipeline).name
        if config.confirm not in ("", name):
            raise InvalidInput("confirm is not the pipeline's name", pipeline=name, hint="leave it empty for a preview")
        if config.confirm:
            tag_run(context, name)
        else:
            tag_preview(context, name, "only stops the pipeline" if stops else "changes nothing")
        yield Work(settings, registry, name, progress_log(context), on_reload, run_id=context.run_id)


def _confirmed(config: ConfirmedConfig, revision: int | None, **planned: object) -> dict[str, object]:
    """The configuration that carries out what a preview has shown."""
    fields = {**config.model_dump(), **planned, "confirm": config.pipeline, "previewed_revision": revision}
    return {name: value for name, value in fields.items() if value}


def _downstream_of(work: Work, row: PipelineDefinition) -> list[PipelineDefinition]:
    from pipelines.scripts.deployment.lineage import downstream_readers, records_of

    rows = work.registry.pipelines()
    readers = downstream_readers(rows, (each for record in records_of(row) for each in record.outputs))
    return [each for each in rows if any(reader.pipeline == each.name for reader in readers)]


def _before_change(
    context: dg.OpExecutionContext, row: PipelineDefinition, others: Sequence[PipelineDefinition] = ()
) -> None:
    """Check that the run can start the pipeline, and the `others`."""
    if any(each.is_wanted or each.awaits_undo for each in (row, *others)):
        require_lasting_machine(context.instance)


def _report_preview(context: dg.OpExecutionContext, lines: Sequence[str], link: str, row: PipelineDefinition) -> None:
    state = "The pipeline is stopped, and nothing else" if row.awaits_undo else "Nothing"
    commits = filter(None, (commit_link(each, f"revision {each.number}") for each in reversed(row.revisions)))
    code = f"The code in git: {links}.\n\n" if (links := ", ".join(map(str, commits))) else ""
    _report(context, "preview", lines, f"{code}{state} has changed yet. **{link}**")
    context.log.warning(f"This is a preview. {state} has changed. To go ahead, open `plan` below and follow its link.")


def _report(context: dg.OpExecutionContext, result: str, lines: Sequence[str], footer: str = "") -> None:
    """Log the plan, and attach it as Markdown. Its indented lines become list items."""
    context.log.info("\n".join(lines))
    blocks = [markdown.bullets([line]) if line.startswith(" ") else markdown.text(line) for line in lines]
    context.add_output_metadata({"result": result, "plan": dg.MetadataValue.md("\n\n".join([*blocks, footer]))})


@dg.job(
    name=REVERT_JOB,
    executor_def=dg.in_process_executor,
    tags=_TAGS,
    description="Gives a pipeline its earlier code, like `rollforward revert`. Without `confirm`, it shows a preview.",
)
def revert_pipeline() -> None:
    """The Dagster job that reverts one pipeline's code."""
    revert_op()


@dg.job(
    name=REWIND_JOB,
    executor_def=dg.in_process_executor,
    tags=_TAGS,
    description="Takes a pipeline back in time, like `rollforward rewind`. Without `confirm`, it shows a preview.",
)
def rewind_pipeline() -> None:
    """The Dagster job that rewinds one pipeline."""
    rewind_op()
