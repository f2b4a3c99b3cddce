"""A pipeline of SQL flows on a real broker, over the seeded input of `flow_world.py`."""

import json
import subprocess
import sys
import time
from datetime import UTC, datetime

from ops.machine.environment import driver_environment
from statestore.kafka.admin import Admin
from statestore.kafka.producer import TransactionalProducer
from statestore.kafka.reader import Reader
from tests.support.flow_world import END, World
from tests.support.flows import SOURCES

GRACE = ", GRACE PERIOD 12 MILLISECONDS)"
TUMBLING, SESSION = f"WINDOW TUMBLING (SIZE 20 MILLISECONDS{GRACE}", f"WINDOW SESSION (9 MILLISECONDS{GRACE}"
QUERIES = {
    "visits": f"TABLE visits AS SELECT k, COUNT(*) AS n FROM s {SESSION} GROUP BY k",
    "closed": f"TABLE closed AS SELECT k, COUNT(*) AS n FROM s {TUMBLING} GROUP BY k EMIT FINAL",
    "named": f"""TABLE named AS SELECT s.k AS k, COUNT(name) AS n, COUNT(*) AS seen FROM s LEFT JOIN u
        WITHIN 9 MILLISECONDS GRACE PERIOD 9 MILLISECONDS ON s.k = u.k LEFT JOIN b ON s.k = b.id {TUMBLING} GROUP BY s.k""",
    "recent": "TABLE recent WITH (state_ttl='30 MILLISECONDS') AS SELECT k, SUM(v) * 2 AS n FROM s GROUP BY k",
    "best": """TABLE best WITH (key_format='json') AS SELECT k, place, v
        FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY v DESC) AS place FROM s) WHERE place <= 2""",
    "located": "TABLE located AS SELECT a.id, x, name FROM a JOIN b ON ref = b.id",
    "pairs": "STREAM pairs AS SELECT s.k, v, w FROM s JOIN u WITHIN 20 MILLISECONDS ON s.k = u.k",
}


class FlowDesk:
    """Deploys the named `QUERIES` and any further `sql` at a `Desk`. The input is sent in parts."""

    def __init__(self, desk, queries, sql="", seed=4):
        self.desk, self.kafka, self.log = desk, desk.settings.kafka_config(), [*World(seed, jitter=10).log, *END]
        self.admin, self.sent = Admin(self.kafka), 0
        self.admin.create_all({f"{desk.name}_{topic}": (3, {"retention.ms": "-1"}) for topic in "suab"})
        statements = "".join(f"CREATE {QUERIES[name]};\n" for name in queries)
        desk.deploy(SOURCES.replace("kafka_topic='", "kafka_topic='@_") + statements + sql)

    def send(self, until=None):
        """Send the input up to this position, or all that is left."""
        producer = TransactionalProducer(self.kafka, self.desk.name, transactions=False)
        for each in self.log[self.sent : until]:
            topic, place = f"{self.desk.name}_{each.topic}", {"partition": each.partition, "timestamp_ms": each.time_ms}
            producer.produce(topic, key=each.key, value=each.value, **place)
        producer.flush()
        producer.close()
        self.sent = until

    def advance(self, until=None):
        """Send and process the input up to this position. Returns a time after that, for `--at`."""
        self.send(until)
        self.desk.run()
        # Commits are timed in ms.
        then = datetime.fromtimestamp(time.time() + 0.002, UTC).isoformat()
        time.sleep(0.004)
        return then

    def records(self, topic):
        """The partition, key and value of the topic's committed records."""
        topic, reader = topic.replace("@", self.desk.name), Reader(self.kafka)
        partitions = range(self.admin.describe([topic])[topic].partitions)
        return [(p, r.key, r.value) for p in partitions for chunk in reader.read(topic, p, start=0) for r in chunk]

    def table(self, query):
        """What a consumer that compacts each partition would keep."""
        rows = {(partition, key): value for partition, key, value in self.records(f"@-{query}")}
        return {place: value for place, value in rows.items() if value is not None}

    def query(self, *words):
        """The rows of `rollforward query`, as flat objects."""
        rows = map(json.loads, self.desk.cli("query", *words, "--json").splitlines())
        return in_order(row["key"] | row["value"] for row in rows)

    def process(self, *words, **variables):
        """Run a command in a process of its own, and return its exit code."""
        command = [sys.executable, "-m", "ops.cli.main", *(word.replace("@", self.desk.name) for word in words)]
        environment = {**driver_environment(self.desk.settings), **variables}
        return subprocess.run(command, env=environment, timeout=120, check=False).returncode


def in_order(rows):
    return sorted(rows, key=lambda row: json.dumps(row, sort_keys=True))
