"""A SQL pipeline over a shop's orders and tables that is rescaled through the command line, and its unscaled twin."""

import json
import random
import signal
from collections import Counter

import confluent_kafka as ck
import psutil

from ops.drivers import control
from pipelines.metastore.deploy import deployed_chains, deployed_stages
from pipelines.metastore.embedded import deploy
from pipelines.metastore.registry import Registry
from statestore.failpoints import arm, is_armed
from statestore.kafka.admin import Admin
from tests.support.backfill.archiving import start_cli
from tests.support.feed import create_topic, read_topic
from tests.support.pipeline import PipelineUnderTest
from tests.support.waiting import await_

SOURCES = """
CREATE STREAM orders (id BIGINT, customer STRING, item STRING, amount BIGINT) WITH (kafka_topic='{0}-orders', value_format='json');
CREATE STREAM payments (id BIGINT, paid BIGINT) WITH (kafka_topic='{0}-payments', value_format='json');
CREATE TABLE customers (id STRING PRIMARY KEY, city STRING, credit BIGINT) WITH (kafka_topic='{0}-customers', value_format='json');
CREATE TABLE cities (name STRING PRIMARY KEY, tax BIGINT) WITH (kafka_topic='{0}-cities', value_format='json');
CREATE TABLE accounts (id STRING PRIMARY KEY, balance BIGINT) WITH (kafka_topic='{0}-accounts', value_format='json');
"""
# The grace periods are longer than a round of input, so no result depends on where batches end.
_WINDOW = "WINDOW TUMBLING (SIZE 5 MINUTES, GRACE PERIOD 12 MINUTES)"
TWO_QUERIES = f"""
CREATE TABLE totals AS SELECT customer, COUNT(*) AS n, SUM(amount) AS total FROM orders {_WINDOW} GROUP BY customer;
CREATE TABLE by_city AS SELECT city, COUNT(*) AS n, SUM(credit) AS credit FROM customers GROUP BY city;
"""
EVERY_OPERATOR = f"""{TWO_QUERIES}
CREATE TABLE items AS SELECT customer, COUNT_DISTINCT(item) AS kinds, MAX(amount) AS top FROM orders GROUP BY customer;
CREATE TABLE closed AS SELECT item, COUNT(*) AS n FROM orders {_WINDOW} GROUP BY item EMIT FINAL;
CREATE TABLE visits AS SELECT customer, COUNT(*) AS n FROM orders
  WINDOW SESSION (2 MINUTES, GRACE PERIOD 12 MINUTES) GROUP BY customer;
CREATE STREAM settled AS SELECT o.id, amount, paid FROM orders o
  LEFT JOIN payments p WITHIN 15 MINUTES GRACE PERIOD 12 MINUTES ON o.id = p.id;
CREATE STREAM located AS SELECT o.customer, o.id, city FROM orders o LEFT JOIN customers c ON o.customer = c.id;
CREATE TABLE taxed AS SELECT c.id, credit, tax FROM customers c JOIN cities t ON c.city = t.name;
CREATE TABLE funded AS SELECT c.id, credit, balance FROM customers c JOIN accounts a ON c.id = a.id WHERE balance > 20;
CREATE TABLE largest WITH (key_format='json') AS SELECT item, place, amount
  FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY item ORDER BY amount DESC) AS place FROM orders) WHERE place <= 2;
CREATE TABLE richest WITH (key_format='json') AS SELECT city, place, credit
  FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY city ORDER BY credit DESC) AS place FROM customers) WHERE place <= 2;
"""
_STREAMS = ("settled", "located")
_TOPICS = ("orders", "payments", "customers", "cities", "accounts")
_FIRST_MS, _ROUND_MS, _ORDERS = 1_700_000_100_000, 600_000, 200


class Shop:
    """Deploys `queries` with four tasks. Commands and drivers stop at the failpoints that are armed in `points`."""

    def __init__(self, settings, name, points, queries):
        self.settings = settings
        self.name, self.points, self.sql = name, points, SOURCES.format(name) + queries
        self.registry, self.admin = Registry(settings.metastore), Admin(settings.kafka_config())
        self._producer = ck.Producer({"bootstrap.servers": settings.bootstrap_servers})
        self._random, self._sent, self._rounds, self._unpaid = random.Random(68), Counter(), 0, []
        for topic in _TOPICS:
            create_topic(settings.bootstrap_servers, f"{name}-{topic}", 3)
        deploy(self.sql, name, self.settings, self.registry)

    def start(self):
        control.start(self.settings, self.registry, self.name)

    def send_round(self, *, waits=True):
        """Ten minutes of changes to the tables, and then of orders and of payments, some for the round before."""
        dice, at_ms = self._random, _FIRST_MS + self._rounds * _ROUND_MS
        for number in dice.sample(range(60), 25 if self._rounds else 50):
            row = {"city": f"t{dice.randrange(9)}", "credit": dice.randrange(10**9)}
            self._send("customers", f"c{number}", None if dice.random() < 0.15 else row, at_ms)
            self._send("accounts", f"c{(number * 7) % 60}", {"balance": dice.randrange(100)}, at_ms)
        for number in dice.sample(range(9), 2 if self._rounds else 8):
            self._send("cities", f"t{number}", {"tax": dice.randrange(30)}, at_ms)
        self._producer.flush(60)
        if waits:
            self.await_caught_up()
        for number in range(_ORDERS):
            order, time_ms = self._rounds * _ORDERS + number, at_ms + 1 + number * (_ROUND_MS // _ORDERS)
            row = {"customer": f"c{dice.randrange(60)}", "item": f"i{dice.randrange(20)}"}
            self._send("orders", None, {"id": order, **row, "amount": dice.randrange(10**9)}, time_ms)
            self._unpaid = [*self._unpaid[-_ORDERS:], order]
            if dice.random() < 0.5:
                self._send("payments", None, {"id": dice.choice(self._unpaid), "paid": order}, time_ms)
        self._rounds += 1
        self._producer.flush(60)
        if waits:
            self.await_caught_up()

    def _send(self, topic, key, row, time_ms):
        name = f"{self.name}-{topic}"
        partition = (self._sent[name] if key is None else int(key[1:])) % 3
        self._producer.produce(name, row and json.dumps(row), key, partition, timestamp=time_ms)
        self._sent[name] += 1

    def await_caught_up(self):
        chains = deployed_chains(self.registry.pipeline(self.name))
        wanted = {
            name: sum(self._sent[each.topic] for each in first.stage.inputs) for name, (first, *_) in chains.items()
        }

        def has_all():
            read = {
                row.query: sum(end for _, end in row.offsets.values())
                for row in self.registry.newest_batches(self.name)
            }
            return all(read.get(query, 0) == count for query, count in wanted.items())

        await_("the input is processed", has_all, 120, tail=self.log_tail)

    def log_tail(self):
        logs = (path.read_text(errors="replace")[-6000:] for path in self.settings.home.rglob(f"*{self.name}*.log"))
        return "\n".join(logs)

    def command(self, tasks):
        return start_cli(self.settings, "rescale", self.name, "--tasks", str(tasks), points=self.points)

    def rescale(self, tasks):
        """Runs the command to its end, and checks that only the new generation is left."""
        command = self.command(tasks)
        out, errors = command.communicate()
        assert command.returncode == 0, out + errors + self.log_tail()
        self.require_only(tasks)

    def kill_rescale(self, tasks, point):
        arm(self.points, point)
        command = self.command(tasks)
        out, errors = command.communicate()
        assert (command.returncode, is_armed(self.points, point)) == (-signal.SIGKILL, False), point + out + errors

    def require_only(self, tasks):
        row = self.registry.pipeline(self.name)
        stages = deployed_stages(row)
        assert ({each.stage.tasks for each in stages}, row.next_queries, row.desired) == ({tasks}, (), "running")
        topics = [name for name in self.admin.topics() if name.startswith(f"{self.name}-")]
        kept = {each.batches_topic for each in stages}
        kept |= {each.changelog_topic for each in stages if not each.stage.stateless}
        assert {name for name in topics if name.endswith(("-batches", "-changelog"))} == kept
        # The new driver's first restore point keeps a copy beside each store for a moment.
        folders = {path.with_suffix("") for path in self.settings.states.glob(f"{self.name}/*/*") if path.is_dir()}
        assert folders == {spec.folder for each in stages for spec in each.task_specs(self.settings.states)}

    def results(self, name):
        """Each query's final table, or all its rows if it is a stream or has final results."""
        found = {}
        for query, stages in deployed_chains(self.registry.pipeline(name)).items():
            records = read_topic(self.settings.bootstrap_servers, stages[-1].stage.output.topic)
            if query in (*_STREAMS, "closed"):
                found[query] = Counter((each.key(), each.value(), each.partition()) for each in records)
            else:
                last = {(each.key(), each.partition()): each.value() for each in records}
                found[query] = {key: value for key, value in last.items() if value is not None}
        return found

    def require_results_of_twin(self):
        """Stops the pipeline, and compares it with one that reads the same input with four tasks throughout."""
        twin = PipelineUnderTest(self.settings, f"{self.name}_twin", self.sql)
        try:
            assert twin.run_until_end() == 0, twin.tail()
            control.stop(self.settings, self.registry, self.name)
            found, expected = self.results(self.name), self.results(twin.name)
        finally:
            twin.close()
        assert all(expected.values())
        assert [query for query in expected if found[query] != expected[query]] == []
        assert read_topic(self.settings.bootstrap_servers, f"{self.name}-dead-letters") == []
        # A count that does not rise with each result of its window was written twice.
        counts = {}
        for each in read_topic(self.settings.bootstrap_servers, f"{self.name}-totals"):
            assert json.loads(each.value())["N"] > counts.get(each.key(), 0)
            counts[each.key()] = json.loads(each.value())["N"]

    def close(self):
        control.end_driver(self.registry, self.name, timeout_s=0)
        self.registry.close()


def await_suspended(process):
    def is_suspended():
        assert process.poll() is None
        return psutil.Process(process.pid).status() == psutil.STATUS_STOPPED

    await_("the process is suspended", is_suspended, 120)
