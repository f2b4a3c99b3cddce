"""A query for each stateful operator, and input whose event times lie on both sides of every watermark."""

import random
from datetime import UTC, datetime, timedelta
from textwrap import dedent

from tests.support.pyspark_jobs.oracle import order

_HEAD = """
from datetime import timedelta

import pandas as pd
from pyspark.sql import Row, functions as F
from pyspark.sql.streaming import StatefulProcessor
from shop import orders, save, spark


def plain(topic="orders"):
    return orders(topic).select("id", "shop", "user", "ts")


def timed(topic="orders", delay="10 minutes"):
    return plain(topic).withWatermark("ts", delay)


def join(how, on, right=None):
    right = (right or timed("returns")).toDF("r_id", "r_shop", "r_user", "r_ts")
    return timed().join(right, F.expr(on), how)


def windows(rows, *window):
    return rows.groupBy(F.window("ts", *(window or ["5 minutes"])), "shop").agg(*TOTALS)


def note(key, frames, state):
    (count,), now = state.get if state.exists else (0,), state.getCurrentWatermarkMs()
    ids = [] if state.hasTimedOut else sorted(int(each) for frame in frames for each in frame["id"])
    if state.hasTimedOut:
        state.remove()
    else:
        state.update((count + len(ids),))
        if state._timeout_conf == "EventTimeTimeout":
            state.setTimeoutTimestamp(now + 30 * 60_000 - count % 2)
    yield pd.DataFrame({"ids": [str(ids)], "count": [count], "at": [now + 60_000]})


def grouped(rows, timeout, *keys, mode="append"):
    return rows.groupBy(*keys).applyInPandasWithState(note, "ids string, count long, at long", "n long", mode, timeout)


class Echo(StatefulProcessor):
    def __init__(self, has_timers):
        self.has_timers = has_timers

    def init(self, handle):
        self.handle = handle

    def handleInputRows(self, key, rows, timerValues):
        now = timerValues.getCurrentWatermarkInMs()
        for row in rows:
            if self.has_timers:
                self.handle.registerTimer(now + 30 * 60_000 + row.id % 2)
            yield Row(id=row.id, shop=row.shop, ts=row.ts, now=now)

    def handleExpiredTimer(self, key, timerValues, expiredTimerInfo):
        now = timerValues.getCurrentWatermarkInMs()
        time = pd.Timestamp(now + 1, unit="ms", tz="UTC").to_pydatetime()
        yield Row(id=expiredTimerInfo.getExpiryTimeInMs(), shop=key[0], ts=time, now=now)


def echoed(rows, time_mode, *keys, mode="append", **options):
    output = "id long, shop string, ts timestamp, now long"
    return rows.groupBy(*keys).transformWithState(Echo(time_mode == "EventTime"), output, mode, time_mode, **options)


TOTALS = [F.count("*").alias("n"), F.sum("id").alias("total")]
RANGE = "user = r_user AND r_ts BETWEEN ts - INTERVAL 5 MINUTES AND ts + INTERVAL 5 MINUTES"
SAME_TIME = "shop = r_shop AND ts = r_ts"
"""
_JOINS = ("inner", "left", "right", "full")
# By name, the output mode and the expression of the result.
QUERIES = {
    "window-append": ("append", "windows(timed())"),
    "window-update": ("update", "windows(timed())"),
    "window-complete": ("complete", "windows(timed())"),
    "sliding-append": ("append", "windows(timed(), '10 minutes', '5 minutes')"),
    "sliding-update": ("update", "windows(timed(), '10 minutes', '5 minutes')"),
    "by-time-append": ("append", "timed().groupBy('ts').agg(*TOTALS)"),
    "by-time-update": ("update", "timed().groupBy('shop', 'ts').agg(*TOTALS)"),
    "by-key-update": ("update", "timed().groupBy('shop').agg(*TOTALS, F.min('ts'))"),
    "global-update": ("update", "timed().agg(*TOTALS)"),
    "sql-distinct": ("append", "spark.sql('SELECT DISTINCT shop, ts FROM {rows}', rows=timed())"),
    "session-append": ("append", "timed().groupBy(F.session_window('ts', '5 minutes'), 'user').agg(*TOTALS)"),
    "session-complete": ("complete", "timed().groupBy(F.session_window('ts', '5 minutes'), 'user').agg(*TOTALS)"),
    "session-own-gap": (
        "append",
        "timed().groupBy(F.session_window('ts', F.expr(\"concat(id % 3 * 5, ' minutes')\")), 'user').agg(*TOTALS)",
    ),
    "distinct-key": ("append", "timed().dropDuplicates(['user'])"),
    "distinct-key-update": ("update", "timed().dropDuplicates(['user'])"),
    "distinct-key-time-unread": ("append", "timed().dropDuplicates(['user']).select('id')"),
    "distinct-time": ("append", "timed().dropDuplicates(['shop', 'ts'])"),
    "within-key": ("append", "timed().dropDuplicatesWithinWatermark(['user'])"),
    "within-time": ("append", "timed().dropDuplicatesWithinWatermark(['shop', 'ts'])"),
    "limit": ("append", "timed().dropDuplicates(['user']).limit(40)"),
    **{f"{how}-join-range": ("append", f"join('{how}', RANGE)") for how in _JOINS},
    **{f"{how}-join-time": ("append", f"join('{how}', SAME_TIME)") for how in _JOINS},
    # Spark's full outer join would match rows without a time; see `test_oracle.py`.
    "full-join-time": ("append", "join('full', SAME_TIME, timed('returns').where('ts IS NOT NULL'))"),
    "inner-join-key": ("append", "join('inner', 'user = r_user')"),
    "inner-join-key-time-unread": ("append", "join('inner', 'user = r_user').select('id', 'r_id')"),
    "inner-join-update": ("update", "join('inner', RANGE)"),
    "inner-join-one-bound": ("append", "join('inner', 'user = r_user AND r_ts > ts')"),
    # The right side never expires, but its rows that fail their own condition are results at once.
    "full-join-one-bound": ("append", "join('full', 'user = r_user AND r_ts < ts AND r_id % 2 = 0')"),
    "inner-join-one-watermark": ("append", "join('inner', RANGE, plain('returns'))"),
    "left-join-one-watermark": ("append", "join('left', SAME_TIME, plain('returns'))"),
    "left-join-two-delays": ("append", "join('left', RANGE, timed('returns', '15 minutes'))"),
    "join-with-itself": (
        "append",
        "(both := timed()).where('id % 2 = 0').join(both.where('id % 2 = 1').toDF('r_id', 'r_shop', 'r_user', 'r_ts'),"
        " F.expr('ts = r_ts + INTERVAL 5 MINUTES'), 'left')",
    ),
    "union-with-itself": ("append", "windows((both := timed()).where('id % 2 = 0').union(both.where('id % 2 = 1')))"),
    "group-state-key": ("update", "grouped(timed(), 'NoTimeout', 'shop', mode='update')"),
    "group-state-timeout-key": ("append", "grouped(timed(), 'EventTimeTimeout', 'user')"),
    "group-state-timeout-time": ("append", "grouped(timed(), 'EventTimeTimeout', 'ts')"),
    "processor-key": ("append", "echoed(timed(), 'None', 'shop')"),
    "processor-timers-key": ("update", "echoed(timed(), 'EventTime', 'shop', mode='update')"),
    "processor-timers-time": ("append", "echoed(timed(), 'EventTime', 'shop', 'ts')"),
    "distinct-then-window": ("append", "windows(timed().dropDuplicates(['user']))"),
    "distinct-then-complete": ("complete", "timed().dropDuplicates(['user']).groupBy('shop').agg(*TOTALS)"),
    "distinct-then-watermark": (
        "append",
        "windows(plain().dropDuplicates(['user']).withWatermark('ts', '10 minutes'))",
    ),
    "within-then-window": ("append", "windows(timed().dropDuplicatesWithinWatermark(['user']))"),
    "window-then-window": ("append", "windows(timed()).groupBy(F.window('window', '10 minutes')).sum('total')"),
    "join-then-window": ("append", "windows(join('left', RANGE).drop('r_ts'))"),
    "join-by-key-then-window": ("append", "windows(join('inner', 'user = r_user').drop('r_ts'))"),
    "windows-then-join": (
        "append",
        "windows(timed()).join(windows(timed('returns')).toDF('window', 'shop', 'm', 'sum'), ['window', 'shop'], 'full')",
    ),
    "processor-then-window": (
        "append",
        "windows(echoed(timed().where('ts IS NOT NULL'), 'EventTime', 'shop', eventTimeColumnName='ts'))",
    ),
}


def script_of(mode, result):
    return dedent(_HEAD) + f"({result}).writeStream.outputMode('{mode}').foreachBatch(save).start()\n"


_NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_STEPS_US = (-1_000, -1, 0, 1, 999, 1_000)


def late_waves(seed=0):
    """Four triggers, whose largest times move a watermark of ten minutes to 12:00, not at all, to 12:30 and to 14:00.

    The last two run back to back, so the last drops rows by another watermark than it evicts by.
    """
    chance, numbers = random.Random(seed), iter(range(10_000))

    def batch(latest, *watermarks):
        # Windows, sessions and the bounds of joins lie five or ten minutes from a row's time.
        minutes = [each + offset for each in watermarks for offset in (-10, -5, 0, 5)]
        times = [_NOON + timedelta(minutes=each, microseconds=step) for each in minutes for step in _STEPS_US]
        times += [_EPOCH + timedelta(microseconds=step) for step in (-1, 0, 1)]
        times += [_NOON + timedelta(minutes=latest, microseconds=999), _NOON - timedelta(hours=1), None]
        found = []
        for topic in ("orders", "returns"):
            for time in chance.sample(times, len(times)):
                # A key's rows are in one partition, so their order is defined.
                number = next(numbers)
                keys = {
                    "shop": f"shop{number % 2}",
                    "user": f"user{2 * chance.randrange(3 + number // 12) + number % 2}",
                }
                found.append(order(number, 0, topic, ts=time and time.isoformat(), **keys))
        return found

    return [[batch(10, 0)], [batch(10, 0)], [batch(40, 0, 30), batch(130, 0, 30)]]
