"""Which versions of Spark are accepted, and what a change of version does to a deployed script."""

import tomllib
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
from packaging.requirements import Requirement

from ops.machine.environment import with_jars, with_spark
from pipelines.config import spark_version
from pipelines.config.settings import Settings
from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan.stage import SCRIPT, Stage, StageOutput
from pipelines.script_runtime.earlier_versions import EarlierVersions
from pipelines.script_runtime.queries.unfinished import Unfinished
from pipelines.scripts.deployment import spark_change
from pipelines.scripts.deployment.definition import Packages, QueryRecord, Script
from pipelines.scripts.deployment.spark_options import without_added_excludes
from pipelines.scripts.deployment.variables import script_folder
from statestore.errors import InvalidConfig, InvalidInput
from tests import ROOT


@pytest.fixture
def install(monkeypatch):
    def install(version):
        for module in (spark_version, spark_change):
            monkeypatch.setattr(module, "installed_spark", lambda: version)

    return install


def script(version, *packages):
    return Script("job.py", "code", packages=Packages(packages), spark_version=version)


def row(version, package):
    return PipelineDefinition("p", "", [], [], 0.0, script=script(version, package).to_json())


def stage(function):
    return Stage("q", "q", SCRIPT, {"aggregate": {"calls": [{"function": function}]}}, (), StageOutput(), 1)


@pytest.mark.parametrize(
    ("deployed", "installed", "recorded"),
    [
        (None, "4.1.4", "4.1.4"),
        (script(""), "4.2.1", ""),
        (script("4.2.0"), "4.2.1", "4.2.0"),
        (script(""), "4.3.0", "4.3.0"),
        (script("4.3.0"), "4.1.4", "4.1.4"),
    ],
)
def test_only_another_minor_version_changes_what_is_recorded(install, deployed, installed, recorded):
    install(installed)
    assert recorded == spark_change.version_to_record(deployed)


@pytest.mark.parametrize("version", ["3.5.7", "4.0.5", "4.1.1", "4.4.0.dev1", "4.10.0", "5.0.0"])
def test_an_untested_version_needs_a_setting(install, tmp_path, version):
    install(version)
    settings = Settings(java_home=tmp_path, class_archive=tmp_path / "archive")
    with pytest.raises(
        InvalidConfig, match=f"installed=`{version}` tested=`4.1.4, 4.2.0, 4.3.0`.*allow_untested_spark"
    ):
        with_spark(settings)
    allowed = settings.model_copy(update={"allow_untested_spark": True})
    assert allowed == with_spark(allowed)


def test_every_version_that_pip_accepts_needs_no_setting(install):
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    (allowed,) = (each.specifier for each in map(Requirement, dependencies) if each.name == "pyspark")
    accepted = list(allowed.filter(f"4.{minor}.{patch}" for minor in range(12) for patch in range(12)))
    assert {"4.1.4", "4.2.0", "4.3.0"} <= set(accepted)
    for version in accepted:
        install(version)
        spark_version.require_tested_spark(is_any_allowed=False)


def test_the_version_is_an_optional_field():
    assert "spark_version" not in script("").to_json()
    assert script("4.1.4") == Script.from_json(script("4.1.4").to_json())


@pytest.mark.parametrize(("deployed", "installed"), [("", "4.3.0"), ("4.1.4", "4.3.0"), ("4.3.0", "4.2.0")])
def test_a_buffer_in_another_form_is_rejected(install, deployed, installed):
    install(installed)
    spark_change.require_readable_state(script(deployed), [stage("collect_list")])
    with pytest.raises(InvalidConfig, match=f"`approx_top_k_combine` deployed=`{deployed or '4.2.0'}`"):
        spark_change.require_readable_state(script(deployed), [stage("sum"), stage("approx_top_k_combine")])


@pytest.mark.parametrize(("deployed", "installed"), [("4.1.4", "4.2.0"), ("4.3.0", "4.3.1"), ("", "4.2.0")])
def test_a_buffer_in_the_same_form_is_accepted(install, deployed, installed):
    install(installed)
    assert None is spark_change.require_readable_state(script(deployed), [stage("approx_top_k_combine")])


@pytest.mark.parametrize(
    ("deployed", "package"),
    [
        ("", "io.delta:delta-spark_4.2_2.13:4.4.1"),
        ("4.2.1", "io.delta:delta-spark_2.13:4.4.1"),
        ("4.2.1", "org.apache.spark:spark-protobuf_2.13:4.2.1"),
        ("4.1.4", "org.apache.iceberg:iceberg-spark-runtime-4.1_2.13:1.12.0"),
    ],
)
def test_a_package_for_the_earlier_version_is_rejected(install, deployed, package):
    install(deployed or "4.2.1")
    spark_change.require_continuable(row(deployed, package))
    install("4.3.0")
    spark_change.require_continuable(row(deployed, "org.postgresql:postgresql:42.7.4"))
    with pytest.raises(InvalidConfig, match=f"package=`{package}`.*installed=`4.3.0`.*deploy --replace"):
        spark_change.require_continuable(row(deployed, package))
    # Rewinds, backfills and exports get their jars there too.
    with pytest.raises(InvalidConfig, match=f"package=`{package}`"):
        with_jars(Settings(), row(deployed, package))


def writing(sink, *writes):
    """The record of a query with this sink, whose function writes these formats."""
    written = tuple((kind, "/lake/t", "exactly-once", "") for kind in writes)
    return QueryRecord("q", "spark", "", "", sink, "", "", writes=written)


@pytest.mark.parametrize("query", [writing("delta /lake/t"), writing("foreachBatch", "parquet", "delta")])
def test_a_table_format_from_a_jar_file_is_rejected_on_another_spark(install, query):
    def check(version, *packages, query=query):
        deployed = replace(script(version, *packages), queries=(query,))
        spark_change.require_continuable(PipelineDefinition("p", "", [], [], 0.0, script=deployed.to_json()))

    install("4.3.0")
    check("4.3.0")
    check("4.2.1", query=writing("parquet /lake/t"))
    with pytest.raises(InvalidConfig, match=r"from a jar file.*deployed=`4.2.1`.*deploy --replace"):
        check("4.2.1", "org.postgresql:postgresql:42.7.4")


@pytest.mark.parametrize(("resolved_for", "is_used"), [("4.3.0", True), ("4.2.1", False)])
def test_old_code_finishes_its_batch_with_its_jars_if_they_are_for_the_installed_spark(
    install, tmp_path, resolved_for, is_used
):
    install("4.3.0")
    # Its package fits every Spark, so it may have run on 4.3 without another deploy.
    old = script("4.2.1", "org.postgresql:postgresql:42.7.4").to_json() | {"code": "old"}
    new = script("4.3.0").to_json()
    jars = [Path(f"/jars/spark-sql-kafka-0-10_2.13-{resolved_for}.jar"), Path("/jars/postgresql-42.7.4.jar")]
    definition = PipelineDefinition("p", "", [], [], 0.0, script=new)
    script_folder(tmp_path, "p").mkdir(parents=True, exist_ok=True)
    EarlierVersions(definition, {"script": old}, Settings(home=tmp_path, spark_jars=jars), lambda: False).note_jars()

    body = {"script": new, "earlier": [{"revision": 1, "script": old}]}
    with patch("pipelines.script_runtime.earlier_versions.Child") as child:
        versions = EarlierVersions(definition, body, Settings(home=tmp_path), lambda: False)
        versions._run({Unfinished("q", 0, "old", 1)}, runs_others=False)
    assert (jars if is_used else []) == list(child.call_args.args[1][1].spark_jars)


def test_the_exclusions_that_0_8_0_added_to_delta_make_no_other_script():
    asked = Packages(("io.delta:delta-spark_4.3_2.13:4.5.0",), excludes=("org.example:own",))
    added = ("io.unitycatalog:unitycatalog-client", "io.unitycatalog:unitycatalog-hadoop")
    assert asked == without_added_excludes(replace(asked, excludes=(*asked.excludes, *added)), asked)
    other = replace(asked, excludes=added)
    assert other == without_added_excludes(other, asked)


@pytest.mark.parametrize(
    "package", ["org.apache.spark:spark-protobuf_2.13:4.2.1", "org.apache.sedona:sedona-spark-4.1_2.13:1.9.0"]
)
def test_a_revert_brings_back_no_package_for_another_spark(install, package):
    install("4.3.0")
    earlier = script("4.3.0", "org.postgresql:postgresql:42.7.4", package)
    # The second has the package too, but has not run with it on this Spark.
    for deployed in (script("4.3.0"), script("4.2.1", package)):
        with pytest.raises(InvalidInput, match=f"revision 7 .*package=`{package}`.*diff p --from 7.*--replace"):
            spark_change.require_revertible("p", deployed, earlier, 7)
    spark_change.require_revertible("p", script("4.3.0", package), earlier, 7)


@pytest.mark.parametrize("package", ["io.delta:delta-spark_4.3_2.13:4.5.0", "org.example:client-1.2_2.13:4.2.1"])
def test_a_revert_brings_back_other_packages(install, package):
    install("4.3.0")
    assert None is spark_change.require_revertible("p", script("4.2.1"), script("4.3.0", package), 7)
