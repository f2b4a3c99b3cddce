"""Runs all checks, in dependency order."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

from ops.doctor.agents import agents
from ops.doctor.finding import Finding, error, from_error, ok
from ops.doctor.kafka import cluster, pipelines
from ops.doctor.machine import clock, machine
from ops.doctor.storage import storage
from ops.drivers import control
from pipelines.config.home import in_home
from pipelines.config.settings import Settings
from pipelines.metastore.embedded import refresh
from pipelines.metastore.registry import Registry
from statestore.errors import RollforwardError
from statestore.kafka.admin import Admin

# Short, because a user is waiting for the result.
TIMEOUT_S = 10.0


def examine(settings: Settings) -> Iterator[Finding]:
    """Run the checks and yield their findings. The only write is a temporary probe object in the snapshot storage."""
    asking = settings.model_copy(update={"request_timeout_s": min(TIMEOUT_S, settings.request_timeout_s)})
    # Create the home directory first, so that it does not matter which check writes to it first.
    in_home(settings.home)
    yield from machine(settings)
    yield from storage(settings)
    admin = None
    try:
        admin = Admin(asking.kafka_config())
        yield from cluster(settings, admin)
        fault = refresh(asking)
        if fault is not None:
            yield error("metastore", fault.text, fault.hint)
    except RollforwardError as raised:
        yield from_error("kafka", raised)
        admin = None
    with closing(Registry(settings.metastore)) as registry:
        deployed = registry.pipeline_names()
        yield ok("metastore", f"deployed pipelines: {len(deployed)}")
        yield from agents(settings, registry)
        yield from clock(registry, deployed)
        for name in deployed:
            yield _pipeline(registry, name)
        if admin is not None:
            yield from pipelines(settings, registry, admin, deployed)


def _pipeline(registry: Registry, name: str) -> Finding:
    status = control.status(registry, name)
    if status.needs_recovery:
        fix = f"wait for Dagster to restart it, or run: rollforward start {name}"
        return error(f"pipeline {name}", status.needs_recovery, fix)
    where = f", under {status.where}" if status.alive and status.where else ""
    return ok(f"pipeline {name}", f"{status.state}, desired {status.desired}{where}")
