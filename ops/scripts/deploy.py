"""Deploys a PySpark script: inspects it in a process of its own, then stores what was found."""

import os
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from importlib import import_module
from itertools import chain
from typing import IO, TYPE_CHECKING, NamedTuple, cast

import structlog

from ops.actions.function_warnings import function_warnings
from ops.actions.git_commit import commit_of
from ops.actions.replace import current_body
from ops.drivers.driver_status import is_alive
from ops.machine.environment import Progress, driver_environment, with_spark
from ops.machine.jvm_output import filtered_child
from ops.machine.warm_up import with_delta_archive
from ops.scripts.download import with_downloads
from pipelines.admin.replay_input.ends import require_replays_unmerged
from pipelines.config.names import require_name
from pipelines.config.settings import Settings
from pipelines.host.child import Child, ChildEnded
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.embedded import execute
from pipelines.metastore.fresh_starts import fresh_queries, job_changes, without_state
from pipelines.metastore.jobs import awaiting_state, require_same_code
from pipelines.metastore.owners import Owners
from pipelines.metastore.pipeline_body import all_entries
from pipelines.metastore.progress import Trouble, report_of
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.replacement import retired_stages
from pipelines.metastore.revisions import require_not_reverted
from pipelines.metastore.schedules import BackfillSchedule
from pipelines.metastore.statement import Job, deploy_job
from pipelines.plan.query_lookup import find_query, script_names
from pipelines.plan.replacement import QueryChange
from pipelines.plan.stage import Stage
from pipelines.scripts.deployment import shared_variables, stored_code, variables
from pipelines.scripts.deployment.bundle import Bundle
from pipelines.scripts.deployment.check_journal import require_no_leftovers
from pipelines.scripts.deployment.definition import STATE, Inspection, Request, Script
from pipelines.scripts.deployment.spark_change import require_readable_state, version_to_record
from pipelines.scripts.deployment.time_zone import TZ
from pipelines.spark.conf_folder import ignored_defaults
from statestore.errors import InvalidInput, RollforwardError, Unavailable
from statestore.kafka.admin import Admin

if TYPE_CHECKING:
    from ops.scripts.spark_state import Imported

log = structlog.get_logger()
_SUBMIT_ARGS = "PYSPARK_SUBMIT_ARGS"
_NEEDED_AFTERWARDS = ("pipelines.metastore.service",)
_NEEDED_TO_REPLACE = ("pipelines.script_runtime.queries.old_rows",)
_WORKER = "ops.scripts.inspect:InspectWorker"
# Takes the process that has inspected a script, and the stack that ends it.
Keep = Callable[[Child, ExitStack], None]


@dataclass(frozen=True)
class Deployment:
    """The pipeline after a deploy. `notices` tell the user what was overridden or needs attention.

    `evaluation` says, for each query, which steps run in Arrow and which in Spark. `imported` are the
    queries that this deploy has given their state from Spark. `export_obstacles` are those of the `Inspection`.
    """

    row: PipelineDefinition
    script: Script
    changed: bool
    notices: tuple[str, ...]
    changes: tuple[QueryChange, ...] = ()
    evaluation: Mapping[str, str] = field(default_factory=dict)
    imported: tuple[Imported, ...] = ()
    export_obstacles: Mapping[str, str] = field(default_factory=dict)
    inspection: Inspection | None = field(default=None, repr=False)


def deploy_script(
    request: Request,
    settings: Settings,
    registry: Registry,
    on_progress: Progress = lambda _step, _detail: None,
    *,
    backfill: BackfillSchedule | None = None,
    needs: Sequence[str] = (),
) -> Deployment:
    """Run the script up to its first wait and register it. Its output goes to stderr. Raises `RollforwardError`.

    Without a `backfill` schedule, a deployed script keeps the one that it has. `needs` are the modules that the caller
    needs afterwards, which are loaded while the script runs.
    """
    pipeline = require_name(request.pipeline, "pipeline")
    Admin(settings.kafka_config()).check()
    before = registry.find(pipeline)
    if before is None:
        # The metastore checks this too, but only after the script's top has run.
        Owners(settings).require_available(pipeline)
    elif before.script is None:
        require_same_code(pipeline, None, {})
    require_no_leftovers(settings.home, pipeline)
    settings.home.mkdir(parents=True, exist_ok=True)
    # Not in the temporary folder, which may be in memory.
    with tempfile.TemporaryFile(dir=settings.home) as spool:
        found = _inspect(request, with_spark(settings, on_progress), registry, spool, needs=needs)
        try:
            done = register_script(request, found, before, settings, registry, backfill)
        except RollforwardError as error:
            if not (left := ", ".join((*found.kept, *found.remains))):
                raise
            hint = "; ".join(filter(None, (error.hint, f"the check of the script has created and left {left}")))
            raise type(error)(error.message, **error.fields, hint=hint) from None
        if not found.imports and done.script.start_from != STATE:
            return done
        # Imported late, because it loads the whole engine.
        from ops.scripts.spark_state import import_state

        imported = tuple(import_state(settings, registry, done.row, found, spool, on_progress))
    return replace(done, row=registry.pipeline(pipeline), changed=done.changed or bool(imported), imported=imported)


def register_script(
    request: Request,
    found: Inspection,
    before: PipelineDefinition | None,
    settings: Settings,
    registry: Registry,
    backfill: BackfillSchedule | None,
) -> Deployment:
    """Store what the inspection has `found`. `before` is the pipeline's definition, if it is deployed."""
    pipeline = require_name(request.pipeline, "pipeline")
    changes: tuple[QueryChange, ...] = ()
    keep: frozenset[str] = frozenset()
    is_changed = False
    if before is not None and request.keeps_revert:
        require_not_reverted(pipeline, before.revisions, found.script.code)
    if before is not None and request.replaces:
        # These load the driver, which takes seconds.
        from pipelines.script_runtime.queries.old_rows import has_undelivered
        from pipelines.script_runtime.queries.unfinished import codes_in_use

        body = current_body(settings, registry, pipeline)
        fresh = fresh_queries(body, found.script.to_json())
        changes = tuple(job_changes(pipeline, body, found.stages, fresh))
        require_replays_unmerged(before, body, changes, settings)
        body = without_state(body, fresh)
        _require_recomputable(request, settings, registry, fresh)
        saved = _saved_variables(settings, pipeline, Script.from_json(body["script"]))
        is_changed = any(saved.get(name, value) != value for name, value in found.variables.items())
        # Only a new driver can tell whether the script now builds another query than the one that computed them.
        is_changed |= has_undelivered(before, body, settings, is_running=_is_healthy(registry, pipeline))
        keep = frozenset(codes_in_use(before, body, settings))
    archive = stored_code.encode(settings, registry, pipeline, found.archive)
    # Save these first, because a driver may start as soon as the pipeline is registered.
    variables.save(settings.home, pipeline, found.script.code, found.variables)
    if found.variables:
        shared_variables.save(settings, pipeline, found.script.code, found.variables)
    imports = frozenset(name for query in found.imports for name in query.stages)
    job = Job(found.script.to_json(), found.stages, archive, keep, imports)
    job = replace(job, is_changed=is_changed, keeps_undelivered=request.keeps_undelivered)
    statement = deploy_job(pipeline, job, replaces=request.replaces, backfill=backfill)
    statement = replace(statement, reverts_to=request.reverts_to, allow_differences=request.allow_differences)
    if request.stored is None:
        statement = replace(statement, git=commit_of(request.script, (*request.py_files, *request.files)))
    outcome = execute(statement, settings)
    stored_code.renew_key(settings, registry, pipeline, found.script, archive)
    stored_code.renew_revisions(settings, registry, pipeline, found.script, archive)
    row = registry.pipeline(pipeline)
    assert row.script is not None
    notices = dict.fromkeys(
        (*found.notices, *_environment_notices(found, settings), *function_warnings(registry, pipeline))
    )
    done = Deployment(row, Script.from_json(row.script), outcome.changed, tuple(notices), changes, found.evaluation)
    return replace(done, export_obstacles=found.export_obstacles, inspection=found)


def _require_recomputable(request: Request, settings: Settings, registry: Registry, fresh: Sequence[str] = ()) -> None:
    """Reject a replacement that could not compute the undelivered rows again, unless those are to be kept."""
    row = registry.find(request.pipeline)
    if row is not None and row.script is not None and not request.keeps_undelivered:
        from pipelines.script_runtime.queries.old_rows import require_recomputable

        body = without_state(current_body(settings, registry, row.name), fresh)
        require_recomputable(row, body, settings, is_running=_is_healthy(registry, row.name))


def _is_healthy(registry: Registry, pipeline: str) -> bool:
    """A driver that reports a fault may be retrying its sink, however long it lives."""
    driver = registry.driver(pipeline)
    if driver is None or not is_alive(driver):
        return False
    # A function that catches its write's error finishes its batches.
    return not driver.error or report_of(driver).get("trouble") == Trouble.FAILED_WRITE


def _environment_notices(found: Inspection, settings: Settings) -> Iterator[str]:
    """Notices about environment variables that are set in this shell but will not reach the driver."""
    # PySpark's own default.
    has_options = os.environ.get(_SUBMIT_ARGS, "").strip() not in ("", "pyspark-shell")
    if has_options and _SUBMIT_ARGS not in found.variables:
        yield f"this shell's {_SUBMIT_ARGS} is ignored; to use it, deploy with --env {_SUBMIT_ARGS}"
    if defaults := ignored_defaults():
        yield f"{defaults} is ignored; to use it, set SPARK_CONF_DIR={defaults.parent} here and where drivers start"
    # The definition has the time zone.
    private = sorted(found.variables.keys() - ({TZ} if found.script.time_zone else set()))
    if settings.agent and private and not shared_variables.is_enabled(settings):
        yield (
            f"values are not sent to the agent; set {', '.join(private)} in its environment, "
            "or share them with the settings variables_key and snapshot_url"
        )


def script_changes(request: Request, settings: Settings, registry: Registry) -> list[QueryChange]:
    """What replacing a deployed script would do to its queries that run on our engine. Stores nothing."""
    found, changes = dry_run_script(request, settings, registry)
    if found.remains:
        log.warning("the check of the script has left changes", pipeline=request.pipeline, remains=found.remains)
    return changes


def dry_run_script(
    request: Request, settings: Settings, registry: Registry, keep: Keep | None = None, *, needs: Sequence[str] = ()
) -> tuple[Inspection, list[QueryChange]]:
    """What a deploy with `--replace` would store, and its `script_changes`."""
    if current_body(settings, registry, require_name(request.pipeline, "pipeline"))["sql"]:
        require_same_code(request.pipeline, None, {})
    found = _inspect(
        replace(request, replaces=True, is_dry_run=True), with_spark(settings), registry, keep=keep, needs=needs
    )
    changes = checked_changes(request, found, settings, registry)
    notices = (*found.notices, *function_warnings(registry, request.pipeline, found.script))
    return replace(found, notices=notices), changes


def checked_changes(request: Request, found: Inspection, settings: Settings, registry: Registry) -> list[QueryChange]:
    """The `script_changes` for what an inspection has `found`. Raises what a deploy would before it stores them."""
    body = current_body(settings, registry, request.pipeline)
    stored_code.require_readable(settings, registry, request.pipeline, Bundle.read(found.archive))
    fresh = fresh_queries(body, found.script.to_json())
    _require_recomputable(request, settings, registry, fresh)
    changes = job_changes(request.pipeline, body, found.stages, fresh)
    if (before := registry.find(request.pipeline)) is not None:
        require_replays_unmerged(before, body, changes, settings)
    return changes


def _fresh_names(request: Request, deployed: Script | None, stored: Iterable[str]) -> tuple[str, ...]:
    """The pipeline's names of the queries that are to start fresh. `stored` has those with stages, even if removed."""
    known = sorted({*stored, *(query.name for query in (deployed.queries if deployed else ()))})
    names = script_names(deployed.to_json() if deployed else None)
    found = tuple(find_query(each, names) for each in request.start_fresh)
    for given, name in zip(request.start_fresh, found, strict=True):
        if name not in known:
            hint = f"use one of {', '.join(known)}" if known else "deploy without it"
            raise InvalidInput("--start-fresh names no deployed query", query=given, hint=hint)
        if other := next((each for each, own in names.items() if own == given and each != name), None):
            hint = f"write {other} for the query that the script calls so, or {names.get(name) or name} for the other"
            raise InvalidInput("--start-fresh could mean two queries", query=given, hint=hint)
    return found


def _saved_variables(settings: Settings, pipeline: str, deployed: Script) -> dict[str, str]:
    """The values of the last deploy. A repeated one, as by Dagster, keeps those that its own environment lacks."""
    saved = variables.load(settings.home, pipeline, deployed.code, ())
    if deployed.variables:
        # Repeating the deploy is how the key is changed.
        with suppress(shared_variables.WrongKey):
            saved |= shared_variables.load(settings, pipeline, deployed.code) or {}
    return saved


def _result(child: Child, request: Request) -> Inspection:
    try:
        return cast("Inspection", child.result())
    except ChildEnded as ended:
        if ended.was_terminated:
            raise Unavailable("the check of the script was interrupted", hint="repeat the command") from None
        message = "the script ended its process without waiting for its queries"
        raise InvalidInput(message, file=request.script, exit_code=ended.exit_code) from None


class Inspecting(NamedTuple):
    """What a process needs to inspect a script. The first four are as for an `InspectWorker`.

    saved: the variables of the last deploy.
    own: the service's variables.
    """

    request: Request
    deployed: Script | None
    stored: Mapping[str, Sequence[Stage]]
    waiting: Collection[str]
    saved: Mapping[str, str]
    own: Mapping[str, str]


def prepare_inspection(request: Request, settings: Settings, registry: Registry) -> Inspecting:
    """Look up the deployed pipeline, and download the request's files. Raises `RollforwardError`."""
    before = registry.find(request.pipeline)
    deployed = None if before is None or before.script is None else Script.from_json(before.script)
    chains = {} if before is None else deployed_chains(before)
    stored = {name: [each.stage for each in stages] for name, stages in chains.items()}
    waiting = awaiting_state(() if before is None else before.queries)
    if request.replaces:
        body = current_body(settings, registry, request.pipeline)
        stored, waiting = stored | retired_stages(body), awaiting_state(all_entries(body))
    request = replace(request, start_fresh=_fresh_names(request, deployed, stored))
    if deployed is not None:
        kept = (stages for name, stages in stored.items() if name not in request.start_fresh)
        require_readable_state(deployed, chain.from_iterable(kept))
    request = with_downloads(request, settings)
    saved = {} if deployed is None else _saved_variables(settings, request.pipeline, deployed)
    if deployed is not None and not deployed.time_zone:
        deployed = replace(deployed, time_zone=saved.get(TZ, ""))
    # It is not known yet whether the script uses Delta.
    return Inspecting(request, deployed, stored, waiting, saved, driver_environment(with_delta_archive(settings)))


def _inspect(
    request: Request,
    settings: Settings,
    registry: Registry,
    spool: IO[bytes] | None = None,
    keep: Keep | None = None,
    *,
    needs: Sequence[str],
) -> Inspection:
    request, deployed, stored, waiting, saved, own = prepare_inspection(request, settings, registry)
    descriptor = None if spool is None else spool.fileno()
    environment = {**saved, **own}
    with ExitStack() as stack:
        child = stack.enter_context(
            filtered_child(
                _WORKER,
                (request, deployed, stored, waiting, descriptor, own),
                environment,
                variables=request.variables,
                directory=request.directory,
                descriptors=() if descriptor is None else (descriptor,),
            )
        )
        # The child uses only one core until it has loaded its own modules.
        for module in (*needs, *_NEEDED_AFTERWARDS, *(_NEEDED_TO_REPLACE if request.replaces else ())):
            import_module(module)
        found = _result(child, request)
        if keep is not None:
            keep(child, stack.pop_all())
    # This shell's temporary credentials must not displace permanent ones that an earlier deploy has saved.
    permanent = variables.temporary_credentials(environment) - variables.temporary_credentials(saved)
    values = {name: saved[name] for name in permanent & saved.keys()} | dict(found.variables)
    script = replace(found.script, spark_version=version_to_record(deployed), variables=tuple(sorted(values)))
    return replace(found, script=script, variables=values)
