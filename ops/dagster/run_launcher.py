"""A driver is a child of the run that starts it, so it needs a run launcher whose machine outlives the run."""

from __future__ import annotations

import dagster as dg

from statestore.errors import InvalidConfig

_CONTAINER_PER_RUN = {"K8sRunLauncher", "CeleryK8sRunLauncher", "DockerRunLauncher", "EcsRunLauncher"}


def require_lasting_machine(instance: dg.DagsterInstance) -> None:
    """Raises `InvalidConfig` if the instance gives each run a container, which would take the driver with it."""
    found = _CONTAINER_PER_RUN.intersection(kind.__name__ for kind in type(instance.run_launcher).__mro__)
    if found:
        raise InvalidConfig(
            "Dagster cannot start drivers with this run launcher: a driver would end with its run's container",
            run_launcher=min(found),
            hint="use DefaultRunLauncher, or make `rollforward run NAME` the command of a container that restarts",
        )
