"""A changed, deleted or shared checkpoint is rejected, and each way that the error names gives the right rows.

The cases that `tests/integration/pipelines/scripts/test_checkpoint_changes.py` has no time for.
"""

import re
import shutil
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from ops.undo.script_process import ScriptProcess
from pipelines.metastore.embedded import execute
from pipelines.metastore.statement import Job, add_query, drop_pipeline
from pipelines.script_runtime.hosting.deletions import Deletions
from pipelines.script_runtime.queries.changed_checkpoints import CheckpointChanges
from pipelines.script_runtime.queries.shared_checkpoints import SharedCheckpoints
from pipelines.scripts.deployment.variables import Secrets, script_folder
from pipelines.undo.calls import Question
from statestore.errors import InvalidInput
from tests.integration.pipelines.scripts import test_checkpoint_changes as in_ci
from tests.integration.pipelines.scripts.test_checkpoint_changes import TAKEN, delete, job_of, rejected
from tests.support.checkpoint_jobs import QUERY

__all__ = ["job_of"]


@contextmanager
def as_in_0_8():
    with patch.object(SharedCheckpoints, "check"), patch.object(CheckpointChanges, "check_deploy"):
        yield


def test_another_machine_notices_that_the_engines_shared_location_was_deleted(job_of, tmp_path):
    job = job_of(sums=True)
    job.settings = job.settings.model_copy(update={"shared_dirs": [tmp_path / "shared"]})
    job.deploy(location := tmp_path / "shared" / "checkpoint")
    job.send(1)
    assert [1] == job.run()
    (record,) = script_folder(job.settings.home, job.name).glob("checkpoint-*")
    record.unlink()
    delete(location)
    job.send(2)

    assert "put any file into the location" in rejected(job.run, match="checkpoint was deleted").hint
    location.mkdir()
    (location / "continue").touch()
    assert [1, 3] == job.run()


def test_a_corrected_location_on_the_engine_does_not_ignore_sparks_checkpoint(job_of, tmp_path):
    on_spark, job = job_of("_spark"), job_of(sums=True)
    on_spark.deploy(tmp_path / "checkpoint", topic=job.name)
    job.send(1)
    on_spark.run()
    execute(drop_pipeline(on_spark.name), job.settings)
    job.send(2)
    job.deploy(tmp_path / "typo", start="latest")
    job.follow(rejected(job.deploy, tmp_path / "checkpoint", match="would keep its offsets"), "drop")
    job.deploy(tmp_path / "checkpoint")
    assert [2] == job.run()


def test_the_engine_accepts_a_location_that_says_nothing_about_its_state(job_of, tmp_path):
    job = job_of(sums=True)
    job.deploy(tmp_path / "typo")
    job.deploy(tmp_path / "first")
    job.send(1)
    assert [1] == job.run()
    job.deploy(f"file://{tmp_path}/./first/")
    job.deploy(tmp_path / "typo", reverts_to=1)
    job.send(2)
    assert [1, 3] == job.run()

    deletions = Deletions()
    deletions.temporary.add(str(tmp_path / "temporary"))
    with patch("pipelines.script_runtime.inspection.Deletions", return_value=deletions):
        job.deploy(tmp_path / "temporary")
    job.deploy(None)
    job.send(3)
    assert [1, 3, 6] == job.run()


def test_a_checkpoint_that_is_partly_deleted_after_a_stop_is_rejected_too(job_of, tmp_path):
    job = job_of()
    job.deploy(tmp_path / "checkpoint")
    job.send(1)
    job.run()
    delete(tmp_path / "checkpoint" / "metadata")
    job.send(2)
    job.follow(rejected(job.run, match="metadata is missing"), "recover")
    assert [1, 2] == job.run()


def test_a_start_on_spark_rejects_what_its_deploy_could_not_see(job_of, tmp_path):
    job, other = job_of(), job_of("_other")
    other.deploy(tmp_path / "foreign")
    other.send(7, 8, 9)
    other.run()
    job.deploy(tmp_path / "old")
    job.send(1)
    job.run()
    shutil.copytree(tmp_path / "old", tmp_path / "outdated")
    job.send(2)
    job.run()
    job.send(3)
    rejected(job.deploy, None, match="a new start writes rows again")
    with as_in_0_8():
        job.deploy(tmp_path / "new")

    rejected(job.run, match="a new start writes rows again")
    for source, problem in [("outdated", "lacks the query's last batches"), ("foreign", "skip or repeat records")]:
        shutil.copytree(tmp_path / source, tmp_path / "new")
        rejected(job.run, match=problem)
        delete(tmp_path / "new")
    shutil.copytree(tmp_path / "old", tmp_path / "new")
    assert [1, 2, 3] == job.run()


def test_an_old_copy_at_the_same_location_writes_no_row_again(job_of, tmp_path):
    job, location = job_of(), tmp_path / "checkpoint"
    job.deploy(location)
    job.send(1)
    job.run()
    shutil.copytree(location, tmp_path / "backup")
    job.send(2)
    job.run()
    delete(location)
    shutil.copytree(tmp_path / "backup", location)
    job.send(3)
    job.follow(rejected(job.run, match="lacks the query's last batches"), "recover")
    assert [1, 2, 3] == job.run()


def test_a_renamed_query_on_spark_needs_its_checkpoint_or_a_fresh_start(job_of, tmp_path):
    job, location = job_of(), tmp_path / "checkpoint"
    job.deploy(location)
    job.send(1)
    job.run()
    job.deploy(location, query="second")
    job.send(2)
    assert [1, 2] == job.run()

    error = rejected(job.deploy, None, query="third", match="sink of second under a new name.*writes rows again")
    job.follow(error, "--start-fresh")
    assert [1, 2, 1, 2] == job.run()


def test_a_query_on_the_engine_does_not_lose_its_sum_by_gaining_a_name(job_of, tmp_path):
    job, location = job_of(sums=True), tmp_path / "checkpoint"
    job.deploy(location, query=None, start="latest")
    job.send(1, 2)
    assert [3] == job.run()
    job.send(4)
    error = rejected(job.deploy, location, query="total", match="under a new name.*without the query's state")
    job.deploy(location, query=re.search(r'queryName\("(.*?)"\)', error.hint)[1])
    assert [3, 7] == job.run()


def test_a_drop_frees_the_checkpoint_for_a_successor(job_of, tmp_path):
    first, second = job_of(), job_of("_second")
    first.deploy(tmp_path / "checkpoint")
    first.send(1)
    assert [1] == first.run()
    first.send(2)
    second.follow(rejected(second.deploy, tmp_path / "checkpoint", topic=first.name, match=TAKEN), "drop")
    second.deploy(tmp_path / "checkpoint")
    assert [2] == second.run()


def test_the_engines_location_its_exports_and_default_checkpoints_are_taken_too(job_of, script_spark, tmp_path):
    on_engine, by_default, newcomer = job_of(sums=True), job_of("_default"), job_of("_new")
    on_engine.deploy(tmp_path / "engine")
    exports = {"queries": [], "exports": [[QUERY, f"file:{tmp_path}/export", "id"]]}
    execute(add_query(on_engine.name, Job(on_engine.row.script | exports, ())), on_engine.settings)
    by_default.deploy(None)
    by_default.run()
    (metadata,) = (by_default.settings.home / "checkpoints" / by_default.name).rglob("metadata")

    for location in (tmp_path / "engine", tmp_path / "export", metadata.parent):
        for sums in (False, True):
            error = rejected(newcomer.deploy, location, sums=sums, match=TAKEN)
            assert (location.name == "export") == ("rollforward drop" in error.hint)
    shared = SharedCheckpoints(on_engine.name, on_engine.registry, Secrets())
    shared.check_export(script_spark, QUERY, str(tmp_path / "engine"))
    rejected(shared.check_export, script_spark, QUERY, str(metadata.parent), match=TAKEN)


def test_a_checkpoint_that_is_already_shared_belongs_to_the_pipeline_that_has_run_last(job_of, tmp_path):
    first, second = job_of(), job_of("_second")
    first.send(1)
    with as_in_0_8():
        first.deploy(tmp_path / "checkpoint")
        second.deploy(tmp_path / "checkpoint", topic=first.name)
        assert [1] == second.run()
    first.send(2)

    error = rejected(first.run, match=f"{TAKEN}.*{second.name}")
    # A rewind would move the checkpoint back.
    with ScriptProcess(first.settings, first.row, print) as script, pytest.raises(InvalidInput) as raised:
        script.describe(QUERY, Question())
    assert TAKEN in str(raised.value)
    second.deploy(tmp_path / "checkpoint")
    assert [1, 2] == second.run()
    first.follow(error, "--start-fresh")
    first.send(3)
    assert ([1, 2, 3], [1, 2, 3]) == (first.run(), second.run())


def test_pipelines_on_the_engine_that_already_share_a_location_go_on(job_of, tmp_path):
    jobs = job_of(sums=True), job_of("_second", sums=True)
    with as_in_0_8(), patch("pipelines.scripts.compiler.planner._named_checkpoint", return_value=""):
        for job in jobs:
            job.deploy(tmp_path / "checkpoint")
    rejected(job_of("_third").deploy, f"file:{tmp_path}/checkpoint", match=TAKEN)
    for job in jobs:
        job.deploy(tmp_path / "checkpoint", factor=2)
        job.send(1)
        assert [2] == job.run()


@pytest.mark.parametrize("way", ["continue"])
def test_a_new_location_on_the_engine_does_not_keep_the_old_sum(job_of, tmp_path, way):
    in_ci.test_a_new_location_on_the_engine_does_not_keep_the_old_sum(job_of, tmp_path, way)


@pytest.mark.parametrize(
    ("start", "way", "harm", "expected"), [("earliest", "--start-fresh", "writes rows again", [1, 2, 3, 1, 2, 3, 4])]
)
def test_a_checkpoint_that_is_deleted_after_a_stop_rejects_every_start(job_of, tmp_path, start, way, harm, expected):
    in_ci.test_a_checkpoint_that_is_deleted_after_a_stop_rejects_every_start(
        job_of, tmp_path, start, way, harm, expected
    )


@pytest.mark.parametrize("way", ["fresh"])
def test_a_new_location_on_spark_needs_the_checkpoint_or_a_fresh_start(job_of, tmp_path, way):
    in_ci.test_a_new_location_on_spark_needs_the_checkpoint_or_a_fresh_start(job_of, tmp_path, way)
