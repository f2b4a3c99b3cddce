"""The table checks in Dagster. A check that cannot run does not prevent the others."""

from typing import Any

import dagster as dg
import pytest

from ops.actions import verification
from ops.dagster.definitions import build_definitions
from ops.machine.environment import settings_now
from pipelines.metastore.command import PIPELINE, drop
from tests.support.ops.dagster_world import World, instance, world

__all__ = ["instance", "world"]
Found = dict[tuple[str, str], tuple[bool, str]]


def deployed(world: World, kafka: str, monkeypatch: pytest.MonkeyPatch) -> dg.RepositoryDefinition:
    """Load the definitions of three pipelines whose topics are missing, and then drop the first pipeline."""
    monkeypatch.setenv("ROLLFORWARD_BOOTSTRAP_SERVERS", kafka)
    monkeypatch.setenv("ROLLFORWARD_REQUEST_TIMEOUT_S", "2")
    for name in ("a", "b", "c"):
        world.deploy(name, topic=f"{world.service}-{name}")
    repository = build_definitions(settings_now()).get_repository_def()
    world.log.change(drop(PIPELINE, "a"))
    return repository


def run(repository: dg.RepositoryDefinition, job: str, instance: dg.DagsterInstance) -> tuple[bool, Found]:
    """Whether the job's run was a success, and what its checks say."""
    done = repository.get_job(job).execute_in_process(instance=instance, raise_on_error=False)
    found = {
        (evaluation.asset_key.path[0], evaluation.check_name): (evaluation.passed, evaluation.description or "")
        for evaluation in done.get_asset_check_evaluations()
    }
    return done.success, found


def test_a_pipeline_that_cannot_be_verified_does_not_stop_verification_of_the_others(
    world: World, instance: dg.DagsterInstance, kafka: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = deployed(world, kafka, monkeypatch)

    def failing(row: Any, *args: Any, **options: Any) -> Any:
        if row.name == "b":
            raise OSError("its disk is gone")
        return verification.Verification([], [])

    monkeypatch.setattr(verification, "verify_pipeline", failing)
    success, found = run(repository, "verify_sample", instance)
    assert not success
    assert {
        ("c", "verification"): (False, "Nothing was verified: no store of the engine has a committed batch.")
    } == found
