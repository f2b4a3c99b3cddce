"""Runs all checks, in dependency order."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

from ops.doctor.agents import agent_credentials, agents
from ops.doctor.dependencies import dependencies
from ops.doctor.finding import Finding, error, from_error, ok, warning
from ops.doctor.machine import clock, machine
from ops.doctor.servers import store_servers
from ops.drivers import control
from ops.observability.states import Health
from ops.observability.verdict import Verdict, verdicts
from pipelines.config.home import in_home
from pipelines.config.settings import Settings
from pipelines.host.error_record import ErrorRecord
from pipelines.host.library_versions import HINT, conflicts
from pipelines.metastore import spark_exposure
from pipelines.metastore.membership import identity_of, is_stranger, not_a_member
from pipelines.metastore.progress import Trouble
from pipelines.metastore.registry import Registry
from pipelines.metastore.trust import unauthenticated


def examine(settings: Settings) -> Iterator[Finding]:
    """Run the checks and yield their findings.

    They write only a temporary object in the snapshot storage, and register the transactional id `<pipeline>-doctor`.
    """
    # Create the home directory first, so that it does not matter which check writes to it first.
    in_home(settings.home)
    for conflict in conflicts():
        yield (error if conflict.is_essential else warning)("libraries", conflict.text, HINT)
    yield from machine(settings)
    yield from dependencies(settings)
    yield from store_servers(settings)
    with closing(Registry(settings.metastore)) as registry:
        deployed = registry.pipeline_names()
        yield ok("metastore", f"its database answers; deployed pipelines: {len(deployed)}")
        yield from authentication(registry)
        yield from agents(settings, registry)
        yield from agent_credentials(settings, registry)
        if exposed := spark_exposure.exposed_by_drivers(settings, registry.engine):
            text = f"drivers send Kafka's {', '.join(exposed)} across the cluster unencrypted, so deploys are rejected"
            yield error("spark", text, spark_exposure.HINT)
        yield from clock(registry, deployed)
        for verdict in verdicts(settings, registry).values():
            yield replace(_pipeline(registry, verdict), fault=verdict.fault)


def authentication(registry: Registry) -> Iterator[Finding]:
    """Check that this machine is a member of the service, and that its database trusts what the command log defines."""
    with registry.engine.connect() as connection:
        if is_stranger(connection):
            yield from_error("service", not_a_member(identity_of(connection).name))
        elif names := sorted({each.name.partition("/")[0] for each in unauthenticated(connection)}):
            text = f"the command log has definitions that are not authenticated, of {', '.join(names)}"
            yield error(
                "service", text, "deploy the right code again, or review and accept them with `rollforward join`"
            )


def _pipeline(registry: Registry, verdict: Verdict) -> Finding:
    name = verdict.pipeline
    if verdict.health is Health.FAILING or verdict.fault is not None:
        problem = verdict.problem
        report = error if verdict.health is Health.FAILING else warning
        return report(f"pipeline {name}", _text(problem), problem.hint or f"see `rollforward logs {name}`")
    status = control.status(registry, name)
    if status.needs_recovery:
        return error(f"pipeline {name}", status.needs_recovery, "wait for the restart that is in progress")
    if status.alive and status.trouble == Trouble.UNTRIMMED:
        problem = ErrorRecord.from_text(status.error)
        return warning(f"pipeline {name}", _text(problem), problem.hint)
    where = f", under {status.where}" if status.alive and status.where else ""
    return ok(f"pipeline {name}", f"{status.state}, desired {status.desired}{where}")


def _text(problem: ErrorRecord) -> str:
    return "; ".join(filter(None, (problem.summary, problem.place, problem.details_text)))
