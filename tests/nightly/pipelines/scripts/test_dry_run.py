"""The first command of the manual: a dry run of a script that is not deployed yet."""

import json

from ops.scripts import deploy
from tests.integration.pipelines.metastore.test_unused_topics import site
from tests.support.feed import create_topic

__all__ = ["site"]
JOB = """
import sys
from pyspark.sql import SparkSession

spark = SparkSession.builder.getOrCreate()
kafka = {"kafka.bootstrap.servers": sys.argv[1]}
orders = spark.readStream.format("kafka").options(**kafka).option("subscribe", sys.argv[2]).load()
totals = orders.groupBy("key").count().selectExpr("key", "CAST(count AS STRING) AS value")
writer = totals.writeStream.format("kafka").options(**kafka).option("topic", sys.argv[2] + "-sums")
writer.queryName("totals").outputMode("update").start().awaitTermination()
"""


def test_a_dry_run_of_a_new_script_reports_what_its_deploy_then_does(site, kafka, tmp_path, monkeypatch):
    inspect, inspections = deploy._inspect, []

    def inspect_once(*arguments, **options):
        """Each inspection starts a JVM, and they would all find the same."""
        if not inspections:
            inspections.append(inspect(*arguments, **options))
        return inspections[0]

    def run(*words):
        return site.run("deploy", str(tmp_path / "job.py"), "-p", site.name, *words, "--", kafka, site.name)

    monkeypatch.setattr(deploy, "_inspect", inspect_once)
    (tmp_path / "job.py").write_text(JOB)
    create_topic(kafka, site.name, 1)

    shown = run("--dry-run")
    assert "Query totals\n  runs on    Rollforward" in shown and "Nothing was changed." in shown
    report = json.loads(run("--dry-run", "--json"))
    assert [("totals", "added")] == [(each["query"], each["change"]) for each in report["changes"]]
    assert report == json.loads(run("--dry-run", "--json", "--replace"))
    assert not site.topics()

    assert f"Pipeline {site.name} is deployed." in run("--replace")
    assert report["new_topics"] == site.topics()
    assert "Would create no topics." in run("--dry-run")
    site.run("drop", site.name, "--yes")
