"""Both class archives can be made with the bundled Java, which has no base archive, and the JVM then uses them."""

from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import pytest

from infra.java import find_java
from ops.machine.environment import script_jars
from pipelines.config.settings import Settings
from pipelines.spark.class_archive import archive_path, delta_archive_path, make_archive
from tests.support.script_session import start_script_session
from tests.support.sinks import DELTA, DELTA_OPTIONS


@pytest.mark.timeout(1200)
def test_the_bundled_java_loads_deltas_classes_from_its_archive(tmp_path):
    settings = Settings(java_home=find_java(tmp_path, environ={}).home)
    archive, loaded = archive_path(settings, tmp_path / "classes"), tmp_path / "loaded.log"
    make_archive(settings, archive, script_jars([DELTA]))
    options = {"spark.driver.extraJavaOptions": f"-Xlog:class+load:file={loaded}"}
    settings = settings.model_copy(update={"class_archive": delta_archive_path(archive), "spark_conf": options})
    with ProcessPoolExecutor(1, get_context("spawn")) as process:
        process.submit(use_delta, settings, tmp_path).result()
    for name in ("java.lang.Object", "org.apache.spark.SparkContext", "org.apache.spark.sql.delta.DeltaLog"):
        assert f" {name} source: shared objects file" in loaded.read_text()


def use_delta(settings, folder):
    session = start_script_session(settings, "archive", folder / "spark", script_jars([DELTA]), DELTA_OPTIONS)
    session.sql(f"CREATE TABLE delta.`{folder}/table` (n LONG) USING delta")
    session.stop()
