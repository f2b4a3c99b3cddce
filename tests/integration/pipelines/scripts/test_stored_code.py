"""A launch line reaches every machine's driver, and neither the command log nor a backup shows it."""

import base64
import re
import shutil
import signal
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from ops.machine.environment import driver_environment, with_jars
from ops.scripts.deploy import register_script
from pipelines.admin.clone_script import ScriptClone, ScriptOptions
from pipelines.config.names import code_key_topics
from pipelines.metastore import backup
from pipelines.metastore.embedded import execute
from pipelines.metastore.log import CommandLog
from pipelines.metastore.registry import Registry
from pipelines.metastore.statement import Job, deploy_job
from pipelines.scripts.deployment import stored_code
from pipelines.scripts.deployment.bundle import FILES, MAIN, Bundle
from pipelines.scripts.deployment.code_keys import CodeKeys, id_of
from pipelines.scripts.deployment.definition import Inspection, Packages, Request, Script
from pipelines.scripts.deployment.repositories import labelled_urls, with_labels
from statestore import failpoints
from statestore.errors import DataCorrupted, InvalidConfig
from statestore.kafka.admin import Admin
from tests.support.scripts import ScriptWorld

SECRET = "made-up-7Qx"
PLAIN = Bundle({MAIN: b"pass"}, (), "/shop/job.py", "/shop", {})
ARGUMENT = replace(PLAIN, arguments=(f"postgresql://shop:{SECRET}@db/shop",))
PROPERTY = replace(PLAIN, options={"spark.shop.colour": SECRET})
FILE = replace(PLAIN, contents={**PLAIN.contents, f"{FILES}job.conf": SECRET.encode()})
REPOSITORIES = (f"http://localhost/{SECRET}/maven", f"http://{SECRET}@localhost", f"http://localhost?k={SECRET}")
JOB = """
import os, sys
from pydantic_settings import BaseSettings
from pyspark.sql import SparkSession, functions as F

class Config(BaseSettings):
    aws_bucket: str = "dev-lake"

os.environ["AWS_REGION"] = "of-script"
spark = SparkSession.builder.getOrCreate()
given = [Config().aws_bucket, sys.argv[1], spark.conf.get("spark.shop.colour")]

@F.udf
def described(_value):
    from statestore.runtime.environment import service_variables
    ours = service_variables()
    return " ".join([*given, os.environ["AWS_REGION"], ours["AWS_REGION"], ours.get("AWS_" "BUCKET", "unset")])

kafka = {"kafka.bootstrap.servers": os.environ["BROKERS"]}
rows = spark.readStream.format("kafka").options(**kafka, subscribe=os.environ["TOPIC"], startingOffsets="earliest").load()
rows = rows.where(F.col("value").cast("string") != sys.argv[1]).select(described("value").alias("value"))
rows.writeStream.format("kafka").options(**kafka, topic=os.environ["TOPIC"] + "-out").start().awaitTermination()
"""


@pytest.fixture
def registry(settings):
    with closing(Registry(settings.metastore)) as opened:
        yield opened


def deploy(settings, registry, name, bundle, *, replaces=False, **fields):
    found = Inspection(Script("job.py", bundle.fingerprint, **fields), (), bundle.packed(), {}, ())
    request = Request(name, Path(bundle.script), replaces=replaces)
    return register_script(request, found, registry.find(name), settings, registry, None)


def elsewhere(settings, **changes):
    """The settings of a new machine, which shares no folder."""
    shutil.rmtree(settings.home / "other", ignore_errors=True)
    return settings.model_copy(update={"home": settings.home / "other", **changes})


def lose_key(settings, name):
    admin = Admin(settings.kafka_config())
    topic, _ = code_key_topics(settings.service, name)
    admin.delete([topic])
    admin.await_gone(topic)


def readable(settings):
    """All that the reader of a backup sees, with its archives unpacked."""
    log = CommandLog(settings.kafka_config(), settings.service)
    records = backup.save(log, settings.service, settings.home / "backup").records
    text = b"".join(record.value for record in records)
    archives = [base64.b64decode(each) for each in re.findall(rb'"archive\\?": ?\\?"([^"\\]+)', text)]
    assert archives
    return repr([text, *(vars(Bundle.read(each)) if each[:2] == b"PK" else each for each in archives)])


@pytest.mark.parametrize("key", ["", "k" * 32], ids=["without a key", "with a key"])
def test_another_machine_reads_each_version_and_clone_but_a_backup_shows_none(settings, registry, unique, key):
    settings = settings.model_copy(update={"variables_key": key})
    for bundle in (ARGUMENT, PROPERTY, FILE):
        assert deploy(settings, registry, unique, bundle, replaces=bundle != ARGUMENT).changed
        assert stored_code.load(elsewhere(settings), registry, unique, bundle.fingerprint) == bundle
    assert stored_code.load(elsewhere(settings), registry, unique, PROPERTY.fingerprint) == PROPERTY
    assert not deploy(settings, registry, unique, FILE, replaces=True).changed

    clone = f"{unique}_copy"
    ScriptClone(registry.pipeline(unique), clone, settings, registry, {}, ScriptOptions()).deploy(())
    lose_key(settings, unique)
    assert stored_code.load(elsewhere(settings), registry, clone, FILE.fingerprint) == FILE
    assert SECRET not in readable(settings)


def test_repeating_a_deploy_encrypts_an_old_line_and_replaces_a_lost_or_changed_key(settings, registry, unique):
    code = ARGUMENT.fingerprint
    as_in_0_6 = Job(Script("job.py", code).to_json(), (), base64.b64encode(ARGUMENT.packed()).decode())
    execute(deploy_job(unique, as_in_0_6), settings)
    assert SECRET in readable(settings)
    assert stored_code.load(elsewhere(settings), registry, unique, code) == ARGUMENT

    assert not deploy(settings, registry, unique, replace(ARGUMENT, directory="/another")).changed
    lose_key(settings, unique)
    assert stored_code.load(settings, registry, unique, code) == ARGUMENT
    with pytest.raises(InvalidConfig, match="repeat the deploy"):
        stored_code.load(elsewhere(settings), registry, unique, code)

    for key in ("", "k" * 32, "x" * 32):
        shutil.rmtree(settings.home / "scripts")
        done = deploy(settings.model_copy(update={"variables_key": key}), registry, unique, ARGUMENT)
        assert (done.changed, done.row.revision) == (False, 1)
        assert stored_code.load(elsewhere(settings, variables_key=key), registry, unique, code) == ARGUMENT
    with pytest.raises(InvalidConfig, match="variables_key"):
        stored_code.load(elsewhere(settings), registry, unique, code)


def test_a_pattern_with_the_pipelines_name_does_not_match_the_keys_topic(settings, unique):
    name = f"orders_{unique}"
    CodeKeys(settings, name).current([f".*-{name}"])
    assert [topic for topic in Admin(settings.kafka_config()).topics() if name in topic] == []


def test_maven_gets_the_urls_of_repositories_and_a_backup_does_not(settings, registry, unique, monkeypatch):
    packages = Packages(repositories=("http://localhost/", *REPOSITORIES))
    bundle = replace(PLAIN, repositories=labelled_urls(packages))
    row = deploy(settings, registry, unique, bundle, packages=with_labels(packages)).row
    assert SECRET not in readable(settings)

    asked = []
    monkeypatch.setattr("ops.machine.environment.script_jars", lambda **given: asked.append(given) or [])
    with_jars(settings, row)
    with_jars(settings, replace(row, script=Script("job.py", "of 0.6.0", packages=packages).to_json()))
    assert [tuple(each["repositories"]) for each in asked] == [packages.repositories] * 2


@pytest.mark.prerelease
def test_a_restore_brings_back_a_dropped_script_and_names_one_without_its_key(settings, unique, tmp_path):
    world = ScriptWorld(settings, unique, tmp_path / "project")
    with closing(world.registry) as registry:
        for name in ("dropped", "lost"):
            deploy(settings, registry, f"{unique}_{name}", ARGUMENT)
        assert SECRET not in readable(settings)
        world.command("drop", f"{unique}_dropped")
        lose_key(settings, f"{unique}_lost")

        warnings = world.command("metastore", "restore", "backup", "--yes").stderr
        assert re.findall(r"the key of (\w+)", warnings) == [f"{unique}_lost"]
        assert stored_code.load(elsewhere(settings), registry, f"{unique}_dropped", ARGUMENT.fingerprint) == ARGUMENT


def test_damaged_code_is_reported(settings, unique):
    text = stored_code.encode(settings, unique, Script("job.py", ""), FILE.packed())
    with pytest.raises(DataCorrupted):
        stored_code.decode(settings, unique, text[:-8])


def test_a_deploy_that_is_killed_before_it_commits_its_key_can_be_repeated(settings, unique, points):
    program = f"""
from pipelines.config.settings import load_settings
from pipelines.scripts.deployment.code_keys import CodeKeys
CodeKeys(load_settings(), {unique!r}).current()
"""
    failpoints.arm(points, *failpoints.CODE_KEY_POINTS)
    environment = {**driver_environment(settings), "ROLLFORWARD_FAILPOINTS": str(points)}
    assert subprocess.run([sys.executable, "-c", program], env=environment, check=False).returncode == -signal.SIGKILL
    key = CodeKeys(settings, unique).current()
    assert CodeKeys(elsewhere(settings), unique).find(id_of(key)) == key


@pytest.mark.full
def test_a_driver_has_the_line_and_variables_of_the_deploy_and_its_workers_keep_ours(settings, unique, tmp_path):
    with closing(ScriptWorld(settings, unique, tmp_path / "project")) as world:
        world.write("job.py", JOB)
        world.send("a")
        world.variables["AWS_BUCKET"] = "prod-lake"
        line = ("--repositories", REPOSITORIES[0], "--conf", f"spark.shop.colour={SECRET}", "--", SECRET)
        world.deploy(*line)
        world.deploy(*line)
        code = world.registry.pipeline(unique).script["code"]
        assert stored_code.load(settings, world.registry, unique, code).repositories == REPOSITORIES[:1]
        (copy,) = (settings.home / "scripts" / unique).glob("code-key-*")
        copy.unlink()

        world.run_until_end(AWS_REGION="of-service")
        (record,) = world.records(f"{unique}-out")
        assert record.value.decode().split() == ["prod-lake", SECRET, SECRET, "of-script", "of-service", "unset"]
        assert SECRET not in readable(settings)
