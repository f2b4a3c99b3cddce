"""The health checks of a table on a real broker."""

from contextlib import closing

import confluent_kafka as ck

from ops.observability.health import table_findings
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.embedded import deploy
from pipelines.metastore.registry import Registry
from tests.support.feed import create_topic
from tests.support.pipeline import settings_for

SQL = """
CREATE STREAM orders (shop STRING) WITH (kafka_topic='{0}', value_format='json');
CREATE TABLE totals AS SELECT shop, COUNT(*) AS n FROM orders GROUP BY shop;
"""


def test_the_checks_do_not_wait_for_a_transaction_that_a_killed_writer_left_open(kafka, unique, tmp_path):
    create_topic(kafka, unique, 1)
    settings = settings_for(tmp_path, kafka, snapshot_url=(tmp_path / "snapshots").as_uri())
    with closing(Registry(settings.metastore)) as registry:
        row, _ = deploy(SQL.format(unique), unique, settings, registry)
        [deployed] = deployed_stages(row)
        writer = ck.Producer(
            {"bootstrap.servers": kafka, "transactional.id": unique, "transaction.timeout.ms": 600_000}
        )
        writer.init_transactions()
        writer.begin_transaction()
        writer.produce(deployed.batches_topic, b"{}", b"position", partition=0)
        writer.flush()
        findings = table_findings(settings, registry, unique, deployed.stage.query)
        writer.abort_transaction()
    assert [] == [finding.text for finding in findings if finding.error]
    assert "no task has committed a batch yet" in [finding.text for finding in findings]
