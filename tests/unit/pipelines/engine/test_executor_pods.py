"""Spark's properties for executors in pods, and the command of such a pod."""

import subprocess
import sys
from pathlib import Path

import pytest

from pipelines.config.settings import Settings
from pipelines.spark import executor, jvm, kubernetes

MASTER = "k8s://https://127.0.0.1:1"
POD_VARIABLES = {name: name.lower() for name in executor._FLAGS.values()}
POD_VARIABLES |= {kubernetes.MASTER: MASTER, "SPARK_EXECUTOR_MEMORY": "900m"}


@pytest.fixture
def pod(monkeypatch):
    monkeypatch.setenv(kubernetes.POD_NAME, "agent-0")
    monkeypatch.setenv(kubernetes.SECRET_FILE, "/keys/spark")


@pytest.mark.parametrize("master", ["local[2]", "spark://127.0.0.1:1"])
def test_other_masters_get_no_pod_properties_even_in_a_pod(pod, master):
    assert {} == kubernetes.options(Settings(spark_master=master), {})


def test_a_script_may_size_executors_but_not_turn_off_their_owner_or_authentication(pod, tmp_path):
    asked = {
        "spark.executor.memoryOverhead": "4g",
        "spark.authenticate": "false",
        "spark.driver.port": "7078",
        "spark.kubernetes.driver.pod.name": "mine",
        "spark.kubernetes.container.image": "mine",
    }
    settings = Settings(spark_master=MASTER, spark_conf={"spark.kubernetes.container.image": "ours"})
    options = jvm._options(settings, tmp_path, asked)
    assert ["4g", "true", "0", "agent-0", "ours"] == [options[name] for name in asked]
    assert "/keys/spark" == options["spark.authenticate.secret.file"]
    assert "1536m" == jvm._options(settings, tmp_path)["spark.executor.memoryOverhead"]


def test_an_executors_java_options_keep_their_order():
    options = {f"SPARK_JAVA_OPT_{number}": f"-Dn={number} x" for number in (10, 2, 0)}
    command = executor.java_command({**POD_VARIABLES, **options, "JAVA_HOME": "/java"}, Path("/spark"))
    assert "/java/bin/java" == command[0]
    assert ["-Dn=0 x", "-Dn=2 x", "-Dn=10 x"] == [word for word in command if word.startswith("-Dn=")]
    assert {f"-Dspark.master={MASTER}", "-Xmx900m", "/spark/jars/*"} <= set(command)


def test_an_executor_runs_on_the_java_of_the_settings(tmp_path):
    java = tmp_path / "bin" / "java"
    java.parent.mkdir()
    java.write_text('#!/bin/sh\necho "$0"\n')
    java.chmod(0o755)
    (tmp_path / "rollforward.toml").write_text(f'java_home = "{tmp_path}"')
    environment = {**POD_VARIABLES, "JAVA_HOME": "/other", "ROLLFORWARD_CONFIG": str(tmp_path / "rollforward.toml")}
    assert f"{java}\n" == subprocess.check_output([sys.executable, "-m", executor.__name__], env=environment, text=True)


def test_the_executors_command_says_what_is_missing_outside_a_pod():
    with pytest.raises(SystemExit, match="ROLLFORWARD_SPARK_MASTER is not set"):
        executor.main()
