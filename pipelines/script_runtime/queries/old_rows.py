"""Rows that have not reached the sink, and that a script computed before it was replaced or its variables changed.

A new driver discards them and computes them again, as Spark does with an uncommitted batch. A deploy checks beforehand
that this is possible. If it is not, the driver fails. With `--keep-undelivered`, `unfinished.py` decides who delivers them.

A replacement that changes nothing keeps them, as a restart does. Computed again they could differ, for example in a
start time, and a function that has already appended them would append them once more.
"""

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace

import structlog

from pipelines.admin.stages import QueryRewrite
from pipelines.admin.undelivered import check_rollback, is_interrupted, roll_back
from pipelines.config.settings import Settings
from pipelines.delivery.stage import DELIVERY
from pipelines.engine.clock import is_unfinished
from pipelines.metastore.deploy import DeployedStage, deployed_chains, log_of
from pipelines.metastore.pipeline_body import PipelineBody, all_entries, code_revision_of
from pipelines.metastore.registry import PipelineDefinition
from pipelines.operators.base import REPEAT, TRIGGER
from pipelines.reads.as_of import temporary_folder
from pipelines.script_runtime.queries.unfinished import committed_log, may_have_committed, planned_by, stages_in_use
from statestore.log.batch_log import DriverLog, QueryBuild
from statestore.runtime.clock import now_ms
from statestore.timetravel.task_version import OutOfReach

log = structlog.get_logger()
# A healthy driver is expected to deliver a younger trigger before a replacement could stop it.
_DELIVERY_MS = 10_000
_HASH_ROUNDS = 50_000


def query_build(first: DeployedStage, revision: int, plan: str, variables: Mapping[str, str | None]) -> QueryBuild:
    """Identify a query by the fingerprint of its `plan` and its variables. Those may be secrets, so the hash is salted and slow."""
    text = json.dumps([plan, variables], sort_keys=True)
    digest = hashlib.pbkdf2_hmac("sha256", text.encode(), first.identity.encode(), _HASH_ROUNDS, dklen=6)
    return QueryBuild(revision, digest.hex())


def has_undelivered(row: PipelineDefinition, body: PipelineBody, settings: Settings, *, is_running: bool) -> bool:
    """Whether a query has rows that its sink has not confirmed, and that a new version would compute again."""
    for _, chain in _chains(row, body, settings):
        logs = [log_of(each, settings).driver_log(uncommitted=True) for each in chain]
        is_recent = logs[0].planned is not None and now_ms() - logs[0].planned.processing_ms < _DELIVERY_MS
        if not (is_running and is_recent) and _has_rows(chain, logs, settings):
            return True
    return False


def require_recomputable(row: PipelineDefinition, body: PipelineBody, settings: Settings, *, is_running: bool) -> None:
    """Raise `InvalidInput` if a replacement could not compute a query's undelivered rows again.

    A running pipeline has such rows in every batch. They count only if a driver has already failed to deliver them.
    """
    for name, chain in _chains(row, body, settings):
        logs = [log_of(each, settings).driver_log(uncommitted=True) for each in chain]
        is_stuck = not is_running or any(past.planned is not None and past.planned.restarts for past in logs)
        if not (is_stuck and _has_rows(chain, logs, settings)):
            continue
        try:
            check_rollback(chain, logs, settings)
        except OutOfReach as error:
            raise _not_recomputable(
                name, error, "repair the sink and let the deployed version deliver them first"
            ) from error


def discard_old_rows(row: PipelineDefinition, body: PipelineBody, settings: Settings) -> None:
    """Roll back every query that has undelivered rows from before a replacement. No store server may have its tasks open."""
    for name, chain in _chains(row, body, settings) if body.get("earlier") or "replacement" in body else ():
        try:
            _discard(chain, body, None, settings)
        except OutOfReach as error:
            if name in deployed_chains(row):
                raise
            # If the script does start the query, it fails then.
            log.warning(
                "a removed query keeps the rows that its sink has not received", query=name, reason=_reason(error)
            )


def discard_rows_of_other_builds(
    chain: Sequence[DeployedStage], body: PipelineBody, build: QueryBuild, settings: Settings
) -> None:
    """Roll back a query that is about to start as `build`, if it has undelivered rows of another."""
    if len(chain := stages_in_use(chain, settings)) == 1:
        return
    first, last = (log_of(each, settings).planned(uncommitted=True) for each in (chain[0], chain[-1]))
    if first is None or (first.build == build and (last is None or last.batch <= first.batch)):
        return
    # By now the store servers may be using the tasks' own folders.
    with temporary_folder(settings) as folder:
        _discard(chain, body, build, settings.model_copy(update={"state_dir": folder}))


def _discard(chain: Sequence[DeployedStage], body: PipelineBody, build: QueryBuild | None, settings: Settings) -> None:
    def has_old_rows(logs: Sequence[DriverLog]) -> bool:
        used = None if logs[0].planned is None else logs[0].planned.build
        differs = build is not None and used is not None and used.fingerprint != build.fingerprint
        return (differs or is_interrupted(logs) or _has_new_code(logs, body)) and _has_rows(chain, logs, settings)

    if not has_old_rows([committed_log(each, settings) for each in chain]):
        return
    name = chain[0].stage.query
    with closing(QueryRewrite(chain, settings)) as rewrite:
        rewrite.take()
        rewrite.own("replacement")
        # The previous driver may have delivered them before it was fenced.
        logs = [log_of(each, settings).driver_log() for each in chain]
        if not has_old_rows(logs):
            return
        try:
            roll_back(chain, logs, rewrite, settings)
            log.info("the new version will recompute the rows that the sink has not received", query=name)
        except OutOfReach as error:
            if is_interrupted(logs):
                raise OutOfReach(
                    "cannot finish an interrupted rollback of rows that the sink has not received",
                    query=name,
                    reason=_reason(error),
                    hint="if the snapshots were unreachable, start the pipeline again; otherwise process the input "
                    "again with `rollforward reset`",
                ) from error
            if not _is_replaced(logs, body):
                raise _not_recomputable(name, error, "restore the script's variables and configuration") from error
            if "replacement" not in body or not body["replacement"]["keeps_undelivered"]:
                raise _not_recomputable(name, error, "process the input again with `rollforward reset`") from error
            log.warning(
                "keeping the previous version's rows that the sink has not received", query=name, reason=_reason(error)
            )


def _chains(
    row: PipelineDefinition, body: PipelineBody, settings: Settings
) -> Iterator[tuple[str, Sequence[DeployedStage]]]:
    """The queries in which rows can wait between stages, including those that the script has yet to start."""
    chains = deployed_chains(replace(row, queries=all_entries(body)))
    in_use = {name: stages_in_use(chain, settings) for name, chain in chains.items()}
    return ((name, chain) for name, chain in in_use.items() if len(chain) > 1)


def _is_replaced(logs: Sequence[DriverLog], body: PipelineBody) -> bool:
    """Whether the script has been replaced since a stage planned its part of the newest batch."""
    build = None if logs[0].planned is None else logs[0].planned.build
    is_older = "replacement" in body and build is not None and build.revision < body["replacement"]["revision"]
    return is_older or _has_new_code(logs, body)


def _has_new_code(logs: Sequence[DriverLog], body: PipelineBody) -> bool:
    """Whether such a replacement has changed more than the query's build shows, or the batch has no build to compare."""
    now = logs[0].planned
    if now is None:
        return False
    if "replacement" in body and (now.build is None or now.build.revision < code_revision_of(body)):
        return True
    start = now.batch - 1 if now.rollback is None else now.rollback.batch
    codes = {planned_by(past) for past in logs if past.planned is not None and past.planned.batch > start}
    return not codes <= {None, body["script"]["code"]}


def _has_rows(chain: Sequence[DeployedStage], logs: Sequence[DriverLog], settings: Settings) -> bool:
    """Whether a stage may have committed rows that are undelivered, and none of which is committed to a Kafka sink."""
    now = logs[0].planned
    if is_interrupted(logs):
        return True
    if now is None or now.recompute is not None or REPEAT in now.marks or logs[-1].done > now.batch:
        return False
    is_begun = logs[0].done == now.batch or may_have_committed(chain[0], logs[0], settings)
    is_open = is_begun and logs[-1].done < now.batch
    if chain[-1].stage.kind == DELIVERY:
        # A rewind into a trigger has no trigger number, and leaves no rows.
        return is_open or (is_unfinished(logs[-1].finished.progress) and TRIGGER in now.marks)
    return is_open and not may_have_committed(chain[-1], logs[-1], settings)


def _not_recomputable(query: str, error: OutOfReach, remedy: str) -> OutOfReach:
    return OutOfReach(
        "the query has rows that its sink has not received, and the new version cannot compute them again",
        query=query,
        reason=_reason(error),
        hint=f"{remedy}; or run `rollforward deploy --replace --keep-undelivered`, which delivers them as they were computed",
    )


def _reason(error: OutOfReach) -> str:
    """The cause, without the hint that is meant for a rewind."""
    return f"{error.message}: {error.fields['reason']}" if "reason" in error.fields else error.message
