"""The queries of histories with a repair: their code, the rows that they must give, and which repairs they allow.

A row of input or of a sink is `(second, shop, amount)`.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

HOUR_S = 3600
# Longer than a round of input, so that no row is late. Half a minute keeps the watermark off the records' times.
DELAY_S = HOUR_S + 330
DELTA, FILES, DATABASE = "delta", "parquet", "database"
# The functions of `scripts.py` that write a Delta table. `APPEND_AND_ADD` writes a second one, which is not declared.
APPEND, ADD, UPSERT, APPEND_AND_ADD = FUNCTIONS = "append", "add", "upsert", "append and add"
# The topics get the same records: spread over three partitions, in one, each round in one of three, and spread again
# but only after the others were processed.
SPREAD, SINGLE, SKEWED, FOLLOWING = "spread", "single", "skewed", "following"
REWIND, BACKFILL = "rewind", "backfill"
SCALES, DROPS = "scales", "drops"
BUGS = {SCALES: '.withColumn("amount", F.col("amount") * 10)', DROPS: '.where("amount % 2 = 0")'}
# What the bad revision can also do to a table's definition. A function does the last two by overwriting its totals.
ADDS_COLUMN, RETYPES, REPARTITIONS = "adds a column", "retypes", "repartitions"
SHOPS = {"a": "north", "b": "south", "c": "north"}
# The table of shops that gains a row during the incident.
CHANGING = "growing_shops"


class Record(NamedTuple):
    second: int
    shop: str
    amount: int


def _watermark(records):
    return max(each.second for each in records) - DELAY_S


def _distinct(records):
    return list(set(records))


def _sums(records):
    sums = Counter()
    for second, shop, amount in records:
        sums[second - second % HOUR_S, shop] += amount
    return [(*key, amount) for key, amount in sums.items()]


def _closed_sums(records):
    return [row for row in _sums(records) if row[0] + HOUR_S <= _watermark(records)]


def _with_reminders(records):
    due = {(second, shop, 0) for second, shop, _ in records if second <= _watermark(records)}
    return [*records, *due]


def _by_region(records):
    return [(second, SHOPS[shop], amount) for second, shop, amount in records]


def _self_joined(records):
    """A record is repeated only in a later round, so it joins itself and its earlier copy."""
    return [each for number, each in enumerate(records, 1) for earlier in records[:number] if earlier == each]


@dataclass(frozen=True)
class Query:
    """One query. `steps` is the code between its source and its sink, and `model` computes its rows from all records.

    topic, limit: what it streams from, with this `maxOffsetsPerTrigger`. Without a topic, it streams from `upstream`.
    upstream: the query whose table it reads.
    joins: a table of `SHOPS` that it joins.
    against_rewind, against_backfill: a pattern for the reason why that repair must be rejected; empty if it must not.
    against_rewrite: the same, for a backfill that does more than add rows.
    against_refilter: the reason why a rewind needs `--allow-differences` if the bug is a filter.
    repairs: those that a history may choose for a bug in this query.
    is_placed_on_engine: although it has no state, as release 0.4 did.
    needs_downstream: a rewind of it without `--downstream` must be rejected, if a bug has written rows since the point.
    is_linked: it reads `upstream` through a symbolic link.
    is_declared: if it has a function, the deploy declares its table.
    """

    name: str
    steps: str = field(default="", repr=False)
    model: Callable = field(default=list, repr=False)
    sink: str = FILES
    topic: str = SPREAD
    limit: int = 0
    upstream: str = ""
    joins: str = ""
    against_rewind: str = field(default="", repr=False)
    against_backfill: str = field(default="", repr=False)
    against_rewrite: str = field(default="", repr=False)
    against_refilter: str = field(default="", repr=False)
    repairs: tuple[str, ...] = field(default=(REWIND, BACKFILL), repr=False)
    is_placed_on_engine: bool = False
    is_in_other_pipeline: bool = False
    needs_downstream: bool = False
    is_linked: bool = False
    is_declared: bool = True


_WATERMARK = f'.withWatermark("ts", "{DELAY_S} seconds")'
_HOURLY = (
    f'{_WATERMARK}.groupBy(F.window("ts", "1 hour"), "shop").agg(F.sum("amount").alias("amount"))'
    '.select(F.col("window.start").alias("ts"), "shop", "amount")'
)
_DEDUPLICATED = f'{_WATERMARK}.dropDuplicates(["ts", "shop"])'
_REMINDED = f'{_WATERMARK}.groupBy("shop").transformWithState(Reminders(), COLUMNS, "append", "EventTime")'
_JOINS_CUSTOMERS = '.select("ts", "shop").join(table("customers"), ["ts", "shop"])'
_CHANGED_JOIN = "which it joins, has had rows changed"


def _joining(name, table, **fields):
    steps = f'.join(table("{table}"), "shop").selectExpr("ts", "region AS shop", "amount")'
    return (Query(name, steps, _by_region, joins=table, against_backfill="joins a static table", **fields),)


def _unrepeatable(name, steps, reason, model=list):
    return (Query(name, steps, model, against_rewind=reason, against_backfill=reason),)


# A backfill of this table leaves the rows that were joined with it, which is an incident of the joining query.
_CUSTOMERS = Query("customers", sink=DELTA, against_rewind=r"\.orders: it joins \S+customers", repairs=(REWIND,))
_ORDERS = Query(
    "orders",
    _JOINS_CUSTOMERS,
    _self_joined,
    topic=FOLLOWING,
    upstream="customers",
    against_rewind=_CHANGED_JOIN,
    repairs=(),
)
_BRONZE = Query("bronze", sink=DELTA, needs_downstream=True, against_rewrite=r"rewrite.*\.silver")


def _written_by(function, name, **fields):
    return Query(name, sink=function, repairs=(REWIND,), **fields)


def _reader(name, upstream, steps="", model=list, **fields):
    return Query(name, steps, model, topic="", upstream=upstream, repairs=(), **fields)


# By name, the queries of each shape. Those that depend on the clock or on chance keep all rows, so that a model can
# predict them; a repair cannot know that.
SHAPES = {
    "append to Delta": (Query("to_delta", sink=DELTA),),
    "append to files": (Query("to_files"),),
    "append to Delta on the engine": (Query("engine_delta", sink=DELTA, is_placed_on_engine=True),),
    "append to files on the engine": (Query("engine_files", is_placed_on_engine=True),),
    "column of the current time": (Query("stamped", '.withColumn("seen", F.current_timestamp())'),),
    "window": (Query("hourly", _HOURLY, _closed_sums),),
    "deduplication": (Query("unique", _DEDUPLICATED, _distinct, sink=DELTA),),
    "rate limit that cuts nothing": (Query("roomy", _HOURLY, _closed_sums, topic=SKEWED, limit=1000),),
    "rate limit on one partition": (Query("paced", _DEDUPLICATED, _distinct, topic=SINGLE, limit=4),),
    "join of an unchanged table": _joining("regions", "shops"),
    "upsert of windows": (
        Query("upserted", _HOURLY, _sums, sink=DATABASE, against_refilter="other sources, filters or groups"),
    ),
    "filter by the clock": _unrepeatable(
        "recent", '.where("ts > current_timestamp() - INTERVAL 100 YEARS")', "depends on the current time"
    ),
    "filter by chance": _unrepeatable("sampled", '.where("amount > rand()")', "on random values"),
    "timers": _unrepeatable("reminded", _REMINDED, "the timers of a stateful processor", _with_reminders),
    "limit": _unrepeatable("limited", ".limit(1000)", "the query's limit"),
    "deduplication within the watermark": _unrepeatable(
        "expiring",
        f'{_WATERMARK}.dropDuplicatesWithinWatermark(["ts", "shop"])',
        "dropDuplicatesWithinWatermark",
        _distinct,
    ),
    "rate limit on skewed partitions": (
        Query("skewed", _HOURLY, _closed_sums, topic=SKEWED, limit=3, against_rewind="maxOffsetsPerTrigger"),
    ),
    "join of a changed table": _joining("moved", CHANGING, against_rewind=_CHANGED_JOIN),
    "join of a query's table": (_CUSTOMERS, _ORDERS),
    "join from another pipeline": (_CUSTOMERS, replace(_ORDERS, is_in_other_pipeline=True)),
    "chain of tables": (_BRONZE, _reader("silver", "bronze", sink=DELTA)),
    "declared function that adds": (_written_by(ADD, "added", model=_sums),),
    "declared function on the engine": (_written_by(APPEND, "firsts", steps=_DEDUPLICATED, model=_distinct),),
    "function that forgets a table": (_written_by(APPEND_AND_ADD, "forgetful", against_rewind="not declared"),),
    "chain from a function to another pipeline": (
        _written_by(APPEND, "raw", needs_downstream=True),
        _reader("totals", "raw", model=_sums, sink=ADD, is_in_other_pipeline=True),
    ),
    "chain to a window": (
        _written_by(DELTA, "events", needs_downstream=True),
        _reader("windows", "events", _HOURLY, _closed_sums),
    ),
}
