"""A SQL pipeline with standby tasks on a pool of two hosts. Spark never starts."""

import time
from contextlib import closing

from typer.testing import CliRunner

from ops.cli.main import app
from ops.dagster.deployed import deployed
from ops.dagster.status import job_metadata
from ops.observability.states import Health
from ops.observability.verdict import verdicts
from tests.support.pipeline import settings_for
from tests.support.pooled_pipeline import Running
from tests.support.server_pool import Pool


def test_a_standby_takes_over_without_a_restore_and_status_shows_that_none_is_left(
    kafka, tmp_path, unique, monkeypatch
):
    # The input has bad records and old timestamps, whose warnings would come first.
    changed = {
        "tasks": 2,
        "spark_start": "when-needed",
        "check_dead_letters_max": 10**6,
        "check_output_age_s_max": 10**9,
    }
    settings = settings_for(tmp_path / "home", kafka, standby_replicas=1, **changed)
    with closing(Pool(settings, tmp_path, 2, monkeypatch, hosts=2)) as pool:
        pool.serve(0, 1)
        with closing(Running(pool, unique, seed=1)) as running:
            running.await_standbys()
            (shown,) = pool.command("status")["pipelines"]
            others = {task: pool.addresses[1 - home] for task, home in running.homes().items()}
            assert others == {standby["task"]: standby["server"] for standby in shown["standbys"]}
            assert "2 of 2 ready, under" in CliRunner().invoke(app, ["status"], env=pool.environment).output

            killed_at = time.time()
            pool.servers[0].kill()
            running.await_promotion(1, since=killed_at)
            running.require_exact()

            registry = running.pipeline.registry
            running.pipeline.await_(
                "the warning", lambda: "no other host" in verdicts(settings, registry)[unique].cause
            )
            verdict = verdicts(settings, registry)[unique]
            assert (Health.WARNING, "Running, standbys not ready") == (verdict.health, verdict.headline)
            assert job_metadata(deployed(registry.pipeline(unique)), verdict)["standbys"].startswith("0 of 2 ready")
