"""What is measured: each workload's input, its statements for Rollforward, and the result it must have.

`peer` is the name under which the peers' programs know it. Adding one means a row here and a branch in each of them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa

import pipelines
from ops.demo import expected as demo_expected
from ops.demo import flights as demo_flights
from statestore.columnar.murmur2 import partitions_of
from tests.benchmarks import bids, orders
from tests.benchmarks.bids import Draw
from tests.benchmarks.outputs import Expected
from tests.benchmarks.topics import CHUNK, in_batches, produce

SOURCE = """CREATE STREAM bids (auction BIGINT, price BIGINT, bidder BIGINT, dateTime BIGINT)
  WITH (kafka_topic = '{topic}', value_format = 'json');
"""
KEY_TOTALS = """CREATE TABLE totals AS
  SELECT auction, COUNT(*) AS n, SUM(price) AS total, MAX(price) AS top
  FROM bids GROUP BY auction EMIT CHANGES;
"""
WINDOW_TOTALS = KEY_TOTALS.replace("FROM bids", "FROM bids WINDOW {window}")
LAST_PER_KEY = """CREATE TABLE last WITH (key_format = 'json') AS
  SELECT auction, bidder, LATEST_BY_OFFSET(price) AS price, LATEST_BY_OFFSET(dateTime) AS at
  FROM bids GROUP BY auction, bidder EMIT CHANGES;
"""
TABLE_TOTALS = """CREATE TABLE offers (id STRING PRIMARY KEY, auction BIGINT, price BIGINT, bidder BIGINT, dateTime BIGINT)
  WITH (kafka_topic = '{topic}', value_format = 'json');
CREATE TABLE standing AS SELECT auction, COUNT(*) AS n, SUM(price) AS total FROM offers GROUP BY auction EMIT CHANGES;
"""
ORDERS = """CREATE STREAM orders (
    id STRING, customer BIGINT, country STRING, amount DECIMAL(12, 2), weight DOUBLE,
    shipping STRUCT<method STRING, zip STRING>, tags ARRAY<STRING>, note STRING, placed BIGINT
  ) WITH (kafka_topic = '{topic}', value_format = 'json');
"""
WEIGHTS = """CREATE TABLE weights AS
  SELECT customer, COUNT(*) AS n, SUM(weight) AS total
  FROM orders WHERE UCASE(country) <> 'US' GROUP BY customer EMIT CHANGES;
"""
AMOUNTS = """CREATE TABLE amounts AS
  SELECT customer, COUNT(*) AS n, SUM(amount) AS total
  FROM orders WHERE shipping->method <> 'pickup_point' GROUP BY customer EMIT CHANGES;
"""
LABELS = """CREATE STREAM labels AS
  SELECT SUBSTRING(id, 3) AS serial, CONCAT(UCASE(country), '-', shipping->zip) AS region,
    REPLACE(shipping->method, '_', ' ') AS method
  FROM orders WHERE weight >= 25 EMIT CHANGES;
"""
# Nexmark's query 17, whose filtered aggregates are three counts, with two filtered sums more.
AUCTION_DAY = """CREATE TABLE days WITH (key_format = 'json') AS
  SELECT auction, dateTime / 86400000 AS day,
    COUNT(*) AS bids,
    SUM(CASE WHEN price < 10000 THEN 1 ELSE 0 END) AS rank1,
    SUM(CASE WHEN price >= 10000 AND price < 1000000 THEN 1 ELSE 0 END) AS rank2,
    SUM(CASE WHEN price >= 1000000 THEN 1 ELSE 0 END) AS rank3,
    SUM(CASE WHEN price >= 10000 AND price < 1000000 THEN price ELSE 0 END) AS rank2_total,
    SUM(CASE WHEN price >= 1000000 THEN price ELSE 0 END) AS rank3_total,
    MIN(price) AS lowest, MAX(price) AS highest, AVG(price) AS mean, SUM(price) AS total
  FROM bids GROUP BY auction, dateTime / 86400000 EMIT CHANGES;
"""
STATELESS = """CREATE STREAM high AS
  SELECT auction, dateTime AS at, price * 2 AS doubled
  FROM bids WHERE price >= 5000 EMIT CHANGES;
"""
FLIGHTS_MAX = 5_100_000


@dataclass(frozen=True)
class Workload:
    """One workload. `fill` produces so many records to a topic; `expected` gives each result's rows for as many.

    size: the number of records by default.
    expected_up_to: the same, for the records before an offset in each partition. None if a peer repartitions, since a
        run that is stopped early then has results in flight.
    """

    name: str
    peer: str
    what: str
    sql: str
    tables: tuple[str, ...]
    fill: Callable[[str, str, int], None]
    expected: Callable[[int], dict[str, Expected]]
    size: int
    expected_up_to: Callable[[int, list[int]], dict[str, Expected]] | None = None

    def records(self, asked: int) -> int:
        """The number of records that it uses when `asked` are requested."""
        return asked


def on_bids(
    name: str,
    what: str,
    query: str,
    table: str,
    draw: Draw,
    result: Callable[[pd.DataFrame], Expected],
    *,
    size: int,
    key: tuple[str, ...] = ("auction",),
    peer: str = "",
) -> Workload:
    """A workload over bids; `key` is what its source is keyed by."""

    def fill(bootstrap: str, topic: str, records: int) -> None:
        bids.fill(bootstrap, topic, draw.frame(records), list(key))

    def up_to(records: int, ends: list[int]) -> dict[str, Expected]:
        return {table: result(before(draw.frame(records), partial(bids.keys, key=list(key)), ends))}

    def whole(records: int) -> dict[str, Expected]:
        return {table: result(draw.frame(records))}

    return Workload(name, peer or name, what, SOURCE + query, (table,), fill, whole, size, up_to)


def on_orders(name: str, what: str, query: str, table: str, result: Callable[[pd.DataFrame], Expected]) -> Workload:
    """A workload over orders, which are keyed by customer."""

    def fill(bootstrap: str, topic: str, records: int) -> None:
        frame = orders.frame(records)
        produce(bootstrap, topic, (orders.records(frame[at : at + CHUNK]) for at in range(0, records, CHUNK)))

    def up_to(records: int, ends: list[int]) -> dict[str, Expected]:
        return {table: result(before(orders.frame(records), orders.keys, ends))}

    def whole(records: int) -> dict[str, Expected]:
        return {table: result(orders.frame(records))}

    return Workload(name, name, what, ORDERS + query, (table,), fill, whole, 12_000_000, up_to)


def before(frame: pd.DataFrame, keys: Callable[[pd.DataFrame], pa.Array], ends: list[int]) -> pd.DataFrame:
    """The rows whose offset is below their partition's end."""
    partitions = partitions_of(keys(frame), len(ends))
    kept = np.zeros(len(frame), np.bool_)
    for partition, end in enumerate(ends):
        kept[np.flatnonzero(partitions == partition)[:end]] = True
    return frame[kept]


def flights_sample(records: int) -> tuple[pd.DataFrame, int]:
    """The flights that are produced, and how many times over: whole years, or a part of one."""
    flights = demo_flights.load_flights()
    return flights.head(records), max(1, records // len(flights))


def fill_flights(bootstrap: str, topic: str, records: int) -> None:
    """Produce flights, keyed by aeroplane."""
    flights, times = flights_sample(records)
    once = demo_flights.records(flights)
    produce(bootstrap, topic, in_batches(record for _ in range(times) for record in once))


def flights_expected(records: int) -> dict[str, Expected]:
    """The demo's two tables; what is counted or summed grows with the repetitions, the rest is the same."""
    flights, times = flights_sample(records)
    counted = {"FLIGHTS", "DEPARTED", "LATE", "TOTAL_DISTANCE"}
    return {
        name: {
            ":".join(map(str, key)): {column: v * times if column in counted else v for column, v in row.items()}
            for key, row in table(flights).items()
        }
        for name, table in demo_expected.TABLES.items()
    }


@dataclass(frozen=True)
class Flights(Workload):
    """The demo's pipeline over the year's flights, repeated up to five million records or cut to a part of the year."""

    def records(self, asked: int) -> int:
        year = len(demo_flights.load_flights())
        return asked if asked < year else min(asked, FLIGHTS_MAX) // year * year


def _flights_sql() -> str:
    text = (Path(pipelines.__file__).parent / "examples" / "flights.sql").read_text()
    return text.replace("kafka_topic = 'flights'", "kafka_topic = '{topic}'")


WORKLOADS: dict[str, Workload] = {
    workload.name: workload
    for workload in (
        *(
            on_bids(
                f"key-totals-{keys}",
                f"count, sum and maximum per key, {keys:,} keys",
                KEY_TOTALS,
                "totals",
                Draw(auctions=keys),
                bids.key_totals,
                size=size,
                peer="key-totals",
            )
            for keys, size in ((10_000, 30_000_000), (100_000, 30_000_000), (500_000, 16_000_000))
        ),
        on_bids(
            "last-per-key",
            "LATEST_BY_OFFSET per bidder and auction, 500,000 keys",
            LAST_PER_KEY,
            "last",
            Draw(auctions=500, bidders=1_000),
            bids.last_per_key,
            size=12_000_000,
            key=("auction", "bidder"),
        ),
        *(
            on_bids(
                name,
                f"count, sum and maximum per key in {what}, 10,000 keys",
                WINDOW_TOTALS.format(window=window),
                "totals",
                Draw(auctions=10_000),
                partial(bids.window_totals, minutes=minutes, advance=advance),
                size=size,
            )
            for name, what, window, minutes, advance, size in (
                (
                    "tumbling",
                    "10-minute windows",
                    "TUMBLING (SIZE 10 MINUTES, GRACE PERIOD 1 MINUTE)",
                    10,
                    10,
                    20_000_000,
                ),
                (
                    "hopping",
                    "20-minute windows that start every 5 minutes",
                    "HOPPING (SIZE 20 MINUTES, ADVANCE BY 5 MINUTES, GRACE PERIOD 1 MINUTE)",
                    *(20, 5, 12_000_000),
                ),
            )
        ),
        on_orders("orders-double", "SUM of a DOUBLE, UCASE in WHERE", WEIGHTS, "weights", orders.weights),
        on_orders("orders-decimal", "SUM of a DECIMAL, a STRUCT field in WHERE", AMOUNTS, "amounts", orders.amounts),
        on_orders("orders-strings", "stateless, with string functions; half pass", LABELS, "labels", orders.labels),
        replace(
            on_bids(
                "table-totals",
                "aggregation of a table: 100,000 rows in 1,000 groups",
                "",
                "standing",
                Draw(auctions=1_000),
                bids.standing_bids,
                size=4_000_000,
                key=("bidder",),
            ),
            sql=TABLE_TOTALS,
            expected_up_to=None,
        ),
        on_bids(
            "auction-day",
            "ten integer aggregates per auction and day, 100,000 keys",
            AUCTION_DAY,
            "days",
            Draw(auctions=10_000, prices=2_000_000, days=10),
            bids.auction_days,
            size=24_000_000,
            key=("auction", "day"),
        ),
        on_bids(
            "stateless",
            "filter and projection, half of the records pass",
            STATELESS,
            "high",
            Draw(auctions=10_000),
            bids.high_bids,
            size=16_000_000,
        ),
        Flights(
            "flights",
            "flights",
            "the demo's two tables over real flights",
            _flights_sql(),
            ("carrier_delays", "route_days"),
            fill_flights,
            flights_expected,
            FLIGHTS_MAX,
        ),
    )
}
# What `make bench` runs. The targets are over these.
DEFAULT = (
    "key-totals-10000",
    "key-totals-100000",
    "tumbling",
    "hopping",
    "last-per-key",
    "orders-double",
    "orders-decimal",
    "orders-strings",
    "table-totals",
)
# What the programs for Quix Streams and Spark implement.
OF_ALL_PEERS = ("key-totals", "last-per-key", "auction-day", "stateless", "flights")
