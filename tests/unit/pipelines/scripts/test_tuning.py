"""The cores that a context's final configuration has, and the properties that follow from them."""

import pytest
from pyspark import SparkConf

from pipelines.config.cores import fixed_cores
from pipelines.config.settings import Settings
from pipelines.spark.tuning import SNAPSHOT_PARTITIONS, tuned_options, with_tuning
from pipelines.tables.arrow import support

STANDALONE, KUBERNETES = "spark://master:7077", "k8s://https://cluster"
EXECUTORS = {"spark.executor.instances": "3", "spark.executor.cores": "4"}


@pytest.mark.parametrize(
    ("master", "options", "cores"),
    [
        ("local", {}, 1),
        ("local[2]", {"spark.cores.max": "9"}, 2),
        ("local[16, 3]", {}, 16),
        ("local[*]", {}, 6),
        (STANDALONE, {}, 0),
        (STANDALONE, EXECUTORS, 0),
        (STANDALONE, {"spark.cores.max": " 8"}, 8),
        (STANDALONE, {"spark.cores.max": "8", "spark.dynamicAllocation.enabled": "True"}, 0),
        (KUBERNETES, {}, 0),
        (KUBERNETES, {"spark.cores.max": "8"}, 0),
        (KUBERNETES, {"spark.executor.instances": "3"}, 3),
        (KUBERNETES, {**EXECUTORS, "spark.dynamicAllocation.enabled": "false"}, 12),
        (KUBERNETES, {**EXECUTORS, "spark.dynamicAllocation.enabled": "true"}, 0),
    ],
)
def test_only_cores_that_cannot_change_are_counted(master, options, cores):
    assert cores == fixed_cores({"spark.master": master, **options}, machine=6)


def conf_of(master, options=None):
    return SparkConf(loadDefaults=False).setMaster(master).setAll(list((options or {}).items()))


@pytest.mark.parametrize(
    ("master", "options", "partitions"),
    [
        ("local[2]", {}, "4"),
        (STANDALONE, {"spark.cores.max": "8"}, "16"),
        (STANDALONE, {"spark.cores.max": "400"}, "50"),
        (STANDALONE, {}, None),
        ("local[2]", {SNAPSHOT_PARTITIONS: "7"}, "7"),
    ],
)
def test_snapshot_partitions_follow_the_cores_unless_the_user_has_set_them(master, options, partitions):
    assert partitions == with_tuning(conf_of(master, options), Settings()).get(SNAPSHOT_PARTITIONS)


@pytest.mark.parametrize(("options", "delay"), [({}, "100ms"), ({"spark.sql.streaming.pollingDelay": "10ms"}, "10ms")])
def test_an_idle_query_polls_less_often_unless_the_user_has_chosen(options, delay):
    assert delay == with_tuning(conf_of(STANDALONE, options), Settings()).get("spark.sql.streaming.pollingDelay")


def test_one_setting_turns_it_off():
    assert [("spark.master", "local[2]")] == list(
        with_tuning(conf_of("local[2]"), Settings(spark_tuning=False)).getAll()
    )


def test_no_tuned_property_turns_the_arrow_writer_off():
    watched = support._FILE_SETTINGS + support._DELTA_SETTINGS
    names = {name for name in tuned_options(conf_of("local[2]"), Settings()) if name.startswith(watched)}
    assert SNAPSHOT_PARTITIONS in names and names <= support._KNOWN_SETTINGS
