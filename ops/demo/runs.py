"""The demo's Dagster runs, launched and read through the webserver as the UI does."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from ops.dagster.reload import ask_graphql

SUCCESS = "SUCCESS"
_FINISHED = (SUCCESS, "FAILURE", "CANCELED")
_RUNS = "{ runsOrError { ... on Runs { results { runId jobName status } } } }"
_TIMEOUT_S = 60


@dataclass(frozen=True)
class Run:
    """One row of Dagster's runs page."""

    run_id: str
    job: str
    status: str

    @property
    def is_finished(self) -> bool:
        """Whether its status is final."""
        return self.status in _FINISHED


def all_runs(dagster_url: str) -> list[Run]:
    """Every run, oldest first."""
    results = ask_graphql(dagster_url, _RUNS, {}, _TIMEOUT_S)["runsOrError"]["results"]
    return [Run(run["runId"], run["jobName"], run["status"]) for run in reversed(results)]


def launch(dagster_url: str, job: str, config: dict[str, Any] | None = None) -> str:
    """Launch a job and return the run's id."""
    from dagster_graphql import DagsterGraphQLClient

    address = urlsplit(dagster_url)
    client = DagsterGraphQLClient(str(address.hostname), port_number=address.port, timeout=_TIMEOUT_S)
    return client.submit_job_execution(job, run_config=config)
