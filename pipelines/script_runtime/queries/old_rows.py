"""Rows that an earlier version of a replaced script has computed, and that have not reached the sink.

A new driver discards them and computes them again, as Spark does with an uncommitted batch. A deploy checks beforehand
that this is possible. If it is not and the script is replaced nonetheless, `unfinished.py` decides who delivers them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace

import structlog

from pipelines.admin.stages import QueryRewrite
from pipelines.admin.undelivered import check_rollback, is_interrupted, roll_back
from pipelines.config.settings import Settings
from pipelines.delivery.stage import DELIVERY
from pipelines.engine.clock import is_unfinished
from pipelines.metastore.deploy import DeployedStage, deployed_chains, log_of
from pipelines.metastore.pipeline_body import PipelineBody, all_entries
from pipelines.metastore.registry import PipelineDefinition
from pipelines.operators.base import TRIGGER
from pipelines.script_runtime.queries.unfinished import committed_log, may_have_committed, planned_by
from statestore.errors import InvalidInput
from statestore.log.batch_log import DriverLog
from statestore.timetravel.task_version import OutOfReach

log = structlog.get_logger()


def require_recomputable(
    row: PipelineDefinition, body: PipelineBody, code: str, settings: Settings, *, is_running: bool
) -> None:
    """Raise `InvalidInput` if the version `code` could not compute a query's undelivered rows again.

    A running pipeline has such rows in every batch. They count only if a driver has already failed to deliver them.
    """
    for name, chain in _chains(row, body):
        logs = [log_of(each, settings).driver_log(uncommitted=True) for each in chain]
        is_stuck = not is_running or any(past.planned is not None and past.planned.restarts for past in logs)
        if not (is_stuck and _has_old_rows(chain, logs, code, settings)):
            continue
        try:
            check_rollback(chain, logs, settings)
        except OutOfReach as error:
            raise InvalidInput(
                "the query has rows that its sink has not received, and the new version cannot compute them again",
                query=name,
                reason=_reason(error),
                hint="repair the sink and let the deployed version deliver them first; or run `rollforward deploy "
                "--replace --keep-undelivered`, which delivers them as the deployed version computed them",
            ) from error


def discard_old_rows(row: PipelineDefinition, body: PipelineBody, settings: Settings) -> None:
    """Roll back every query that has undelivered rows of an earlier version. No store server may have its tasks open."""
    code = body["script"]["code"]
    for name, chain in _chains(row, body) if body.get("earlier") else ():
        if not _has_old_rows(chain, [committed_log(each, settings) for each in chain], code, settings):
            continue
        with closing(QueryRewrite(chain, settings)) as rewrite:
            rewrite.take()
            rewrite.own("replacement")
            # The previous driver may have delivered them before it was fenced.
            logs = [log_of(each, settings).driver_log() for each in chain]
            if not _has_old_rows(chain, logs, code, settings):
                continue
            try:
                roll_back(chain, logs, rewrite, settings)
                log.info("the new version will compute the undelivered rows again", query=name)
            except OutOfReach as error:
                if is_interrupted(logs):
                    raise OutOfReach(
                        "an interrupted rollback of undelivered rows cannot be finished",
                        query=name,
                        reason=_reason(error),
                        hint="if the snapshots were unreachable, start the pipeline again; otherwise process the input "
                        "again with `rollforward reset`",
                    ) from error
                log.warning("keeping the undelivered rows of the previous version", query=name, reason=_reason(error))


def _chains(row: PipelineDefinition, body: PipelineBody) -> Iterator[tuple[str, list[DeployedStage]]]:
    """The queries in which rows can wait between stages, including those that the script has yet to start."""
    chains = deployed_chains(replace(row, queries=all_entries(body)))
    return ((name, chain) for name, chain in chains.items() if len(chain) > 1)


def _has_old_rows(chain: Sequence[DeployedStage], logs: Sequence[DriverLog], code: str, settings: Settings) -> bool:
    """Whether a version other than `code` may have committed rows, none of which has been committed to a Kafka sink."""
    now = logs[0].planned
    if is_interrupted(logs):
        return True
    if now is None or now.recompute is not None or logs[-1].done > now.batch:
        return False
    start = now.batch - 1 if now.rollback is None else now.rollback.batch
    if {planned_by(past) for past in logs if past.planned is not None and past.planned.batch > start} <= {None, code}:
        return False
    is_begun = logs[0].done == now.batch or may_have_committed(chain[0], logs[0], settings)
    is_open = is_begun and logs[-1].done < now.batch
    if chain[-1].stage.kind == DELIVERY:
        # A rewind into a trigger has no trigger number, and leaves no rows.
        return is_open or (is_unfinished(logs[-1].finished.progress) and TRIGGER in now.marks)
    return is_open and not may_have_committed(chain[-1], logs[-1], settings)


def _reason(error: OutOfReach) -> str:
    """The cause, without the hint that is meant for a rewind."""
    return f"{error.message}: {error.fields['reason']}" if "reason" in error.fields else error.message
