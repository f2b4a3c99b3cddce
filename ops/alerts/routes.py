"""Which alert starts which job: the table `alert_routes` in `rollforward.toml`.

    [[alert_routes]]
    match = { alertname = "RollforwardCommitStalled" }    # every label named here must be equal
    job = "recover_pipeline"                              # or launch_pipeline, snapshot_pipelines, none
    restart = true                                        # end a driver that lives too, if it began before the alert
    pipeline = "{pipeline}"                               # from the alert's labels, or a name

The first route that matches counts. Without the table, ROUTES. Routes see only this service's alerts: see `is_own`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from pipelines.settings import Settings

NONE = "none"
SERVICE_LABEL = "service"
_OWN_RULES = "Rollforward"
RECOVER = "recover_pipeline"
SNAPSHOT = "snapshot_pipelines"
COLLECT = "collect_snapshots"
JOBS = (RECOVER, "launch_pipeline", SNAPSHOT, COLLECT, NONE)


@dataclass(frozen=True)
class Route:
    """Alerts with the labels of `match` start `job` for the pipeline that `pipeline` names.

    With `restart` a recovery ends a driver that looks well too, if it began before the alert.
    """

    match: Mapping[str, str]
    job: str
    pipeline: str = "{pipeline}"
    restart: bool = False

    def takes(self, labels: Mapping[str, str]) -> bool:
        """Whether every named label is equal."""
        return all(labels.get(name) == value for name, value in self.match.items())

    def pipeline_of(self, labels: Mapping[str, str]) -> str:
        """The pipeline's name; empty if the alert does not tell."""
        try:
            return self.pipeline.format_map(labels)
        except (KeyError, ValueError, IndexError, AttributeError, TypeError):
            return ""


def _named(alert: str, job: str, *, restart: bool = False) -> Route:
    return Route({"alertname": alert}, job, restart=restart)


ROUTES = (
    _named("RollforwardCommitStalled", RECOVER, restart=True),
    # A driver whose figures alone cannot be had goes on with its work.
    _named("RollforwardDriverDown", RECOVER),
    _named("RollforwardTaskDown", RECOVER, restart=True),
    _named("RollforwardSnapshotOld", SNAPSHOT),
    _named("RollforwardStateDiskFull", COLLECT),
    # A person decides: a run would not mend what the records or the machine lack.
    _named("RollforwardLagHigh", NONE),
    _named("RollforwardRecoverySlow", NONE),
    _named("RollforwardRecomputeSlow", NONE),
    _named("RollforwardDeadLetters", NONE),
    _named("RollforwardMetricsStale", NONE),
)


def routes_of(settings: Settings) -> tuple[Route, ...]:
    """The configured routes, else ours."""
    if not settings.alert_routes:
        return ROUTES
    return tuple(Route(route.match, route.job, route.pipeline, route.restart) for route in settings.alert_routes)


def is_own(labels: Mapping[str, str], settings: Settings) -> bool:
    """Whether an alert concerns this service. Installations may share an Alertmanager and their pipelines' names.

    It must carry every label of `alert_match`. Its `service` label must be this service, unless `alert_match` or its
    route names another. Older rule files set no such label: those alerts count if they come from one of our rules or
    match a route.
    """
    if any(labels.get(name) != value for name, value in settings.alert_match.items()):
        return False
    route = next((route for route in routes_of(settings) if route.takes(labels)), None)
    service = labels.get(SERVICE_LABEL)
    if not service:
        return route is not None or labels.get("alertname", "").startswith(_OWN_RULES)
    named = SERVICE_LABEL in settings.alert_match or (route is not None and SERVICE_LABEL in route.match)
    return named or service == settings.service


def route_of(routes: Sequence[Route], labels: Mapping[str, str]) -> Route | None:
    """The first route that takes the alert and starts something; None where none does."""
    found = next((route for route in routes if route.takes(labels)), None)
    return None if found is None or found.job == NONE else found
