"""A job whose sources, steps and sink all change between its runs, on stock Spark or on Rollforward."""

import json
from collections.abc import Callable
from dataclasses import dataclass, field

from confluent_kafka import Producer

from pipelines.metastore.recomputes import Recomputes
from pipelines.plan.periods import DAY_MS
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader
from tests.support.differential.operated import OnRollforward, OnSpark
from tests.support.waiting import await_

LOSSY = {"failOnDataLoss": "false"}


@dataclass(frozen=True)
class Version:
    """`steps` gets a frame for each of the `sources`, whose letters are its topics. `target` names a topic or a folder."""

    steps: Callable
    sources: tuple[str, ...] = ("a",)
    options: dict = field(default_factory=dict)
    sink: str = "function"
    target: str = "one"
    mode: str = "append"
    checkpoint: str = ""
    by: str = "subscribe"


class Topics:
    """The topics a, b and c of a `World`. Each has one partition."""

    def __init__(self, world):
        self._world = world
        self._producer = Producer({"bootstrap.servers": world.settings.bootstrap_servers})
        world.admin.create_all({self.name(letter): (1, {}) for letter in "abc"})

    def name(self, letter):
        return f"{self._world.topic}_{letter}"

    def send(self, letters, *numbers):
        """Send records whose `kind` is their topic's letter, and whose `id` and `time` are their number."""
        for letter in letters:
            for number in numbers:
                self._producer.produce(self.name(letter), str(number).encode(), letter.encode())
        assert 0 == self._producer.flush(30)

    def delete(self, letter):
        self._world.admin.delete([self.name(letter)])
        self._world.admin.await_gone(self.name(letter))


class _Changing:
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.batches = []
        self._seen = {}

    def _source(self, letters, version):
        options = {"startingOffsets": "earliest", **self._kafka, **version.options}
        topics = ",".join(f"{self.topic}_{letter}" for letter in letters)
        records = self.session.readStream.format("kafka").option(version.by, topics).load(**options)
        number = "int(string(value))"
        return records.selectExpr(f"{number} AS id", "string(key) AS kind", f"timestamp_seconds({number}) AS time")

    def _writer(self, version, callback=None):
        result = version.steps(*(self._source(letters, version) for letters in version.sources))
        if version.sink == "function":
            writer = result.writeStream.foreachBatch(callback or self._save)
        elif version.sink == "kafka":
            # Spark's sink needs its topic. A replacement creates the next one of the engine's own sink.
            if type(self) is ChangingOnSpark or version.target != "next":
                Admin(self.settings.kafka_config()).create(f"{self.name}_{version.target}", partitions=1, settings={})
            writer = result.selectExpr("to_json(struct(*)) AS value").writeStream.format("kafka")
            writer = writer.options(**self._kafka, topic=f"{self.name}_{version.target}")
        else:
            writer = result.writeStream.format(version.sink).option("path", str(self.out / version.target))
        writer = writer.queryName(self.query_name).outputMode(version.mode)
        return writer.option("checkpointLocation", f"{self.checkpoint}{version.checkpoint}")

    def _save(self, frame, _batch_id):
        self.batches.append(sorted(map(tuple, frame.collect())))

    def rows(self):
        """All that the present sink holds, as tuples."""
        version = self.version
        if version.sink == "function":
            return [row for batch in self.batches for row in batch]
        if version.sink != "kafka":
            return list(map(tuple, self.session.read.load(str(self.out / version.target), version.sink).collect()))
        kafka, topic = self.settings.kafka_config(), f"{self.name}_{version.target}"
        admin = Admin(kafka)
        ends = admin.ends(topic, partitions=admin.describe([topic])[topic].partitions)
        chunks = (
            chunk for number, end in ends.items() for chunk in Reader(kafka).read(topic, number, start=0, end=end)
        )
        return [tuple(json.loads(record.value).values()) for chunk in chunks for record in chunk]

    def new_rows(self):
        """Process the input, and return what the sink has gained."""
        self.run()
        rows, version = self.rows(), self.version
        seen = self._seen.setdefault((version.sink, version.sink != "function" and version.target), [])
        for row in seen:
            rows.remove(row)
        seen += rows
        return sorted(rows)


class ChangingOnSpark(_Changing, OnSpark):
    pass


class ChangingOnRollforward(_Changing, OnRollforward):
    def backfill_errors(self, *requests):
        """Run these backfills, each a day's number since 1970 and a destination. The error of a good one is empty."""
        rows, errors = Recomputes(self.registry.engine), []
        with self._driver() as launcher:
            launcher.backfills.is_requested = lambda _query: True
            self._writer(self.version).start()
            for day, destination in requests:
                bounds = {"from_ms": day * DAY_MS, "to_ms": (day + 1) * DAY_MS}
                options = {"destination": destination}
                asked = rows.ask(self.name, self.query_name, **bounds, dry_run=False, options=options)
                await_("the backfill", lambda asked=asked: rows.get(asked).finished_at)
                errors.append(rows.get(asked).error or "")
        return errors


def counts(rows):
    return rows.groupBy("kind").count()


def plain(rows):
    return rows.select("id", "kind")


def unique_by(*keys):
    return lambda rows: plain(rows).dropDuplicates(list(keys))
