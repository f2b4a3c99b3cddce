"""The runs of a component's Dagster, which come with each tick of a sensor that starts runs."""

import time
from collections.abc import Sequence

import dagster as dg

from ops.dagster.remote.routes import RunStateIn
from ops.dagster.runs import PIPELINE_TAG, PREVIEW_TAG, WORKER_TAG, is_waiting, may_be_alive
from statestore.errors import InvalidInput

# Without Dagster's run monitoring, a run whose machine was lost stays started for ever.
_STARTED_MAX_S = 3600.0


class SentRuns:
    """The `Runs` that came with a request: the unfinished ones, and the latest of the sensor."""

    def __init__(self, runs: Sequence[RunStateIn]) -> None:
        self._records = {each.run_id: _record(each) for each in runs}

    def in_progress(self) -> dict[str, dg.DagsterRun]:
        runs = [each.dagster_run for each in self._records.values() if _is_in_progress(each, time.time())]
        return {run.tags[PIPELINE_TAG]: run for run in runs if PIPELINE_TAG in run.tags}

    def tagged(self, tag: str, value: str) -> dg.RunRecord | None:
        return next((each for each in self._records.values() if each.dagster_run.tags.get(tag) == value), None)

    def find(self, run_id: str) -> dg.RunRecord | None:
        return self._records.get(run_id)


def _record(sent: RunStateIn) -> dg.RunRecord:
    if sent.status not in dg.DagsterRunStatus.__members__:
        raise InvalidInput("unknown run status", status=sent.status)
    run = dg.DagsterRun(job_name=sent.job, run_id=sent.run_id, status=dg.DagsterRunStatus[sent.status], tags=sent.tags)
    return dg.RunRecord(
        storage_id=0,
        dagster_run=run,
        create_timestamp=sent.created_at,
        update_timestamp=sent.updated_at,
        start_time=sent.started_at,
        end_time=sent.ended_at,
    )


def _is_in_progress(record: dg.RunRecord, now: float) -> bool:
    run = record.dagster_run
    if run.is_finished:
        return False
    if WORKER_TAG not in run.tags:
        return PREVIEW_TAG not in run.tags and is_waiting(record, now)
    return may_be_alive(run.tags[WORKER_TAG]) and now - record.update_timestamp.timestamp() < _STARTED_MAX_S
