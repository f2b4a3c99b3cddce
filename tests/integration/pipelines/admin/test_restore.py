"""SQL tables go back to restore points."""

import json
from contextlib import closing

from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.embedded import execute
from pipelines.metastore.statement import deploy_script
from pipelines.reads.as_of import point_store
from pipelines.undo.on_engine import EngineRewind
from statestore.kafka.admin import Admin
from statestore.kafka.producer import TransactionalProducer
from tests.support.console.fixtures import desk
from tests.support.flow_desk import FlowDesk

__all__ = ["desk"]
ORDERS = "CREATE STREAM orders (shop STRING, n INT) WITH (kafka_topic='@_orders', value_format='json');"
AGGREGATIONS = """
CREATE TABLE totals AS SELECT shop, UCASE(shop) AS label, SUM(n) AS total, COUNT_DISTINCT(n) AS kinds FROM orders
    WHERE {0} GROUP BY shop;
CREATE TABLE large WITH (emit='every-record') AS SELECT shop, SUM(n) AS total FROM orders
    WINDOW TUMBLING (SIZE 1 SECOND, RETENTION 2 SECONDS, GRACE PERIOD 1 SECOND) WHERE {0} GROUP BY shop HAVING SUM(n) > 1;
"""


def chains(desk):
    return deployed_chains(desk.registry.pipeline(desk.name))


def run_to_points(desk, spark=None):
    """Process all input, and return each query's point at the stop."""
    desk.run_with_points(spark)
    return {name: point_store(stages[0], desk.settings).newest() for name, stages in chains(desk).items()}


def restore(desk, points, spark=None):
    for name, stages in chains(desk).items():
        query = EngineRewind(stages, desk.settings, desk.registry, removes_rows=False, spark=spark)
        query.check(points[name])
        query.apply(points[name])


class Orders(FlowDesk):
    """Deploys versions of the SQL `text`, which differ in a condition."""

    def __init__(self, desk, text):
        self.desk, self.kafka, self._text = desk, desk.settings.kafka_config(), text
        self.admin = Admin(self.kafka)
        self.admin.create(f"{desk.name}_orders", partitions=1, settings={"retention.ms": "-1"})

    def deploy(self, condition):
        sql = (ORDERS + self._text.format(condition)).replace("@", self.desk.name)
        execute(deploy_script(sql, self.desk.name, replaces=True), self.desk.settings)

    def add(self, second, **amounts):
        with closing(TransactionalProducer(self.kafka, self.desk.name, transactions=False)) as producer:
            for shop, n in amounts.items():
                value = json.dumps({"shop": shop, "n": n}).encode()
                producer.produce(f"{self.desk.name}_orders", key=None, value=value, timestamp_ms=1000 * second)
            producer.flush()

    def totals(self, query):
        return sorted(json.loads(value)["TOTAL"] for value in self.table(query).values())


def test_an_aggregation_loses_the_rows_and_sums_that_only_a_bad_version_wrote(desk):
    orders = Orders(desk, AGGREGATIONS)
    orders.deploy("n < 100")
    orders.add(1, a=7)
    orders.add(1000, a=2, b=1)
    points = run_to_points(desk)
    earlier = {name: orders.table(name) for name in points}
    orders.deploy("n > 0")
    orders.add(1000, a=100, b=200, c=300)
    # The store expires these windows, so that only the topic has them.
    orders.add(2000, a=400)
    orders.add(3000, a=500, d=3)
    desk.run()
    assert [3, 7, 102, 201, 300, 400, 500] == orders.totals("large")
    orders.deploy("n < 100")
    restore(desk, points)
    assert earlier == {name: orders.table(name) for name in points}
    desk.run()
    assert ([1, 3, 9], [2, 3, 7]) == (orders.totals("totals"), orders.totals("large"))
