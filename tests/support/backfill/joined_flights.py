"""A week of real flights, some of them late, joined with airlines and weather in SQL; and the results in pandas."""

import json
from collections import Counter

import confluent_kafka as ck
import pandas as pd

from ops.demo.flights import load_flights, load_tables
from pipelines.plan.periods import DAY_MS, HOUR_MS
from statestore.kafka.admin import Admin
from tests.support.feed import read_topic

FIRST_MS = int(pd.Timestamp("2013-01-01", tz="UTC").timestamp()) * 1000
SQL = """
CREATE STREAM flights (carrier STRING, origin STRING, distance INT) WITH (kafka_topic='{name}-in', value_format='json');
CREATE TABLE airlines (carrier STRING PRIMARY KEY, name STRING) WITH (kafka_topic='{name}-airlines', value_format='json');
CREATE TABLE weather (origin STRING PRIMARY KEY, visib DOUBLE) WITH (kafka_topic='{name}-weather', value_format='json');
CREATE TABLE hourly AS SELECT name, COUNT(*) AS flights, SUM(distance) AS miles
  FROM flights f JOIN airlines a ON f.carrier = a.carrier JOIN weather w ON f.origin = w.origin
  WINDOW TUMBLING (SIZE 1 HOUR, GRACE PERIOD 3 HOURS) WHERE visib >= 10 GROUP BY name;
"""


def _with_times(rows):
    return rows.assign(at=pd.to_datetime(rows["time_hour"], utc=True).dt.as_unit("ms").astype("int64"))


class JoinedFlights:
    """Creates the topics of `SQL`, and fills the tables'. `sent` has the flights that were produced."""

    def __init__(self, settings, name, days=7):
        self.name, self._bootstrap = name, settings.bootstrap_servers
        self.admin = Admin(settings.kafka_config())
        self._producer = ck.Producer({"bootstrap.servers": self._bootstrap, "linger.ms": 50})
        airlines, weather = load_tables()
        flights, weather = _with_times(load_flights()), _with_times(weather)
        self.flights = flights[flights["at"] < FIRST_MS + days * DAY_MS]
        self._weather = weather[weather["at"] < FIRST_MS + days * DAY_MS]
        self._names, self.sent = dict(zip(airlines["carrier"], airlines["name"], strict=True)), []
        compacted = {"cleanup.policy": "compact"}
        topics = {"in": (3, {"retention.ms": "-1"}), "airlines": (1, compacted), "weather": (2, compacted)}
        self.admin.create_all({f"{name}-{topic}": each for topic, each in topics.items()})
        for carrier, airline in self._names.items():
            self._produce("airlines", carrier, {"name": airline}, FIRST_MS)
        for row in self._weather.itertuples():
            self._produce("weather", row.origin, {"visib": row.visib}, row.at)
        assert self._producer.flush(60) == 0

    def _produce(self, topic, key, value, at):
        while True:
            try:
                return self._producer.produce(f"{self.name}-{topic}", json.dumps(value), key, timestamp=at)
            except BufferError:
                self._producer.poll(0.1)

    def send(self, flights):
        for row in flights.itertuples():
            value = {"carrier": row.carrier, "origin": row.origin, "distance": row.distance}
            self._produce("in", str(row.flight), value, row.at)
        assert self._producer.flush(60) == 0
        self.sent.append(flights)

    @property
    def records(self):
        """The number of records in all three topics."""
        return sum(map(len, self.sent)) + len(self._names) + len(self._weather)

    def expected(self):
        """The table `hourly` if no flight were late, by airline and hour."""
        flights = pd.concat(self.sent).sort_values("at")
        joined = pd.merge_asof(flights, self._weather[["at", "origin", "visib"]], on="at", by="origin")
        clear = joined[joined["visib"] >= 10]
        groups = clear.groupby([clear["carrier"].map(self._names), clear["at"] // HOUR_MS * HOUR_MS])["distance"]
        return {(name, int(hour)): (len(miles), int(miles.sum())) for (name, hour), miles in groups}

    def written(self):
        """The records of the table's topic, as key and values; and the table that they give."""
        records = []
        for message in read_topic(self._bootstrap, f"{self.name}-hourly"):
            key, value = message.key(), message.value()
            row = value and tuple(json.loads(value).values())
            records.append(((key[:-8].decode(), int.from_bytes(key[-8:], "big")), row))
        return Counter(records), {key: row for key, row in dict(records).items() if row}
