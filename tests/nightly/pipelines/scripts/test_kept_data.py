"""The commands that inspect a script change no existing table, and remove what it creates. A driver skips nothing.

The cases that `tests/integration/pipelines/scripts/test_kept_data.py` has no time for.
"""

import shutil
from unittest.mock import patch

import pytest

from ops.scripts.deploy import deploy_script
from ops.undo.script_process import ScriptProcess
from pipelines.scripts.deployment.definition import Request
from pipelines.undo.calls import Question
from statestore import failpoints
from statestore.errors import InvalidInput
from tests.integration.pipelines.scripts.test_kept_data import lake, shown, tables, world
from tests.support.delivery.delta_reader import read_delta

__all__ = ["lake", "world"]

JOB = """
import os
from pyspark.sql import SparkSession
spark = SparkSession.builder.config("spark.sql.shuffle.partitions", 1).getOrCreate()
kafka = {"kafka.bootstrap.servers": os.environ["BROKERS"], "subscribe": os.environ["TOPIC"], "startingOffsets": "earliest"}
words = spark.readStream.format("kafka").load(**kafka).selectExpr("string(value) AS word")
spark.sql("SELECT 'a' AS word").write.mode("overwrite").parquet(os.environ["OUT"])
"""


def names(world):
    return [path.name for path in (world.folder / "out").iterdir()]


def test_deploy_keeps_the_output_of_a_running_job(world):
    world.write("job.py", JOB + "words.writeStream.start(os.environ['OUT'], checkpointLocation='c').awaitTermination()")
    text = shown(world.deploy())
    assert names(world) == ["earlier"]
    assert f"every start of the pipeline will: {world.folder}/out (job.py:7)" in text
    assert "job.py:7 overwrites or deletes data in the output of query_1" in text


def test_a_script_that_fails_without_its_overwrite_is_told_why(world):
    world.write("job.py", JOB + "open(os.environ['OUT'] + '/_SUCCESS')")
    assert "out (job.py:7) were skipped" in shown(world.deploy(code=1))


@pytest.mark.timeout(600)
def test_only_a_driver_overwrites(world):
    world.write("job.py", JOB + "words.distinct().writeStream.foreachBatch(print).start().awaitTermination()")
    world.send("a", "b")
    compared = world.command("compare", "job.py", code=3, cwd=world.folder, **world.variables)
    assert "would change data" in shown(compared)
    world.deploy()
    assert names(world) == ["earlier"]

    world.run_until_end()
    written = names(world)
    assert "earlier" not in written

    exported = world.command("export-state", world.name, "--to", str(world.folder / "exported"))
    assert names(world) == written
    assert "export-state has not let the script overwrite" in shown(exported)


@pytest.mark.timeout(600)
def test_only_the_first_start_changes_tables_and_writes_seeds(world, lake):
    world.deploy("--writes", f"sold={lake}/sold", "--reads", f"sold={lake}/prices")
    assert tables(lake) == (["audit", "orders"], 1, 0)

    # A rewind's checks run in such a process.
    with ScriptProcess(world.settings, world.registry.pipeline(world.name), lambda *_: None) as process:
        process.describe("sold", Question(shape=True))
        assert (lake / "prices").exists()
    assert tables(lake) == (["audit", "orders"], 1, 0)
    assert "orders (job.py:15)" in process.skipped[0] and process.remains == []

    world.send("a")
    world.run_until_end()
    assert tables(lake) == (["audit", "orders", "prices", "sold"], 2, 2)
    assert read_delta(lake / "sold").to_pylist() == [{"word": "a", "price": 5}]


def test_an_interrupted_deploy_removes_its_seeds(world, points):
    world.variables |= {"OUT": str(world.folder / "seeds"), "ROLLFORWARD_FAILPOINTS": str(points)}
    world.write("job.py", JOB + "import threading; threading.Event().wait()")
    failpoints.arm(points, "check.written", with_signal="SIGTERM")
    assert "the check of the script was interrupted" in shown(world.deploy(code=1))
    assert not (world.folder / "seeds").exists()


def test_a_script_that_stops_its_session_leaves_no_seeds(world):
    world.variables["OUT"] = str(world.folder / "seeds")
    rest = "spark.range(1).write.saveAsTable('named')\nspark.stop()"
    world.write("job.py", JOB + rest)
    text = shown(world.deploy(code=1))
    assert "started no streaming query" in text and "has left changes" not in text
    assert not (world.folder / "seeds").exists() and not (world.folder / "spark-warehouse/named").exists()


RESTARTING = """
import os
from pyspark.sql import SparkSession
spark = SparkSession.builder.getOrCreate()
spark.range(1).write.option("path", os.path.abspath("dim")).saveAsTable("dim")
spark.range(1).write.saveAsTable("managed")
spark.stop()
spark = SparkSession.builder.getOrCreate()
assert spark.read.parquet("dim", "spark-warehouse/managed").count() == 2
spark.readStream.schema("id LONG").json("landing").writeStream.format("noop").start().awaitTermination()
"""


def test_a_second_session_reads_the_first_one_s_tables_and_a_deployed_source_gets_no_file(world):
    (world.folder / "landing").mkdir()
    world.write("job.py", RESTARTING)
    assert "has left changes" not in shown(world.deploy())
    assert not (world.folder / "dim").exists() and not (world.folder / "spark-warehouse/managed").exists()
    assert list(world.settings.home.glob(f"checks/{world.name}/*")) == []

    world.write("job.py", "import os\nopen('landing/seeds', 'w').close()\nassert not os.listdir('landing')")
    text = shown(world.deploy("--dry-run", code=1))
    assert "started no streaming query" in text and "landing/seeds (job.py:2) were skipped" in text


def test_a_deploy_that_is_rejected_after_its_check_names_the_empty_table(world):
    world.variables["OUT"] = empty = str(world.folder / "empty")
    query = "words.writeStream.format('noop').start().awaitTermination()"
    world.write("job.py", JOB.replace('AS word").write', 'AS word").limit(0).write') + query)
    request = Request(world.name, world.folder / "job.py", variables=world.variables, directory=world.folder)
    with (
        patch("ops.scripts.deploy.execute", side_effect=InvalidInput("rejected", hint="mend it")),
        pytest.raises(InvalidInput) as raised,
    ):
        deploy_script(request, world.settings, world.registry)
    assert raised.value.hint == f"mend it; the check of the script has created and left {empty}"


def test_after_a_killed_check_a_deploy_is_rejected_until_its_seeds_are_gone(world, points):
    seeds, note = world.folder / "seeds", world.folder / "note"
    world.variables |= {"OUT": str(seeds), "ROLLFORWARD_FAILPOINTS": str(points)}
    world.write("job.py", "open('note', 'w').close()" + JOB)
    failpoints.arm(points, "check.written")
    assert "ended its process" in shown(world.deploy(code=1))

    world.write("job.py", "pass")
    (journal,) = world.settings.home.glob(f"checks/{world.name}/*")
    text = shown(world.deploy(code=1))
    assert all(each in text for each in ("was killed", f"{note}, {seeds}", f"remove {journal}"))

    shutil.rmtree(seeds)
    note.unlink()
    assert "started no streaming query" in shown(world.deploy(code=1))
    assert not journal.exists()
