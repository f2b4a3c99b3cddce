"""Queries in SQL and as steps for `TopologyPeer.java`, and seeded input for them.

The first step names a `stream` or a `table`. Each later one joins another, or has a `group`, which holds its window.
`on` is the column that the rows so far are joined or grouped by, if that is not their key. Times are in ms.
"""

import random
from dataclasses import dataclass
from typing import NamedTuple

SOURCES = """
CREATE STREAM s (k STRING KEY, c STRING, v INT) WITH (kafka_topic='s', format='json');
CREATE STREAM u (k STRING KEY, d STRING, w INT) WITH (kafka_topic='u', format='json');
CREATE STREAM t (k STRING KEY, e STRING, z INT) WITH (kafka_topic='t', format='json');
CREATE TABLE a (id STRING PRIMARY KEY, ref STRING, x INT) WITH (kafka_topic='a', format='json');
CREATE TABLE b (id STRING PRIMARY KEY, name STRING, y INT) WITH (kafka_topic='b', format='json');
"""
# Each topic's nullable text column, and the column that holds the record's serial number.
COLUMNS = {"s": ("c", "v"), "u": ("d", "w"), "t": ("e", "z"), "a": ("ref", "x"), "b": ("name", "y")}
TABLES = "ab"
BEFORE, AFTER, GRACE = 4, 7, 5
TOTALS = ("n", "known", "total")
DAY_MS = 86_400_000


class Record(NamedTuple):
    topic: str
    key: str | None
    time: int
    value: dict | None


@dataclass(frozen=True)
class Case:
    """`columns` are the result's value columns. Input that is out of order by up to `slack` ms gives the same results."""

    select: str
    columns: tuple[str, ...]
    steps: tuple[dict, ...]
    slack: int = 0
    properties: str = ""

    @property
    def topics(self):
        return [step.get("stream") or step["table"] for step in self.steps if "group" not in step]

    @property
    def is_table(self):
        return "table" in self.steps[0] or "group" in self.steps[-1]

    def sql(self, emit="every-record"):
        kind = "TABLE" if self.is_table else "STREAM"
        return f"CREATE {kind} r WITH (emit='{emit}'{self.properties}) AS SELECT {self.select};"


def _ms(number):
    return f"{number} MILLISECONDS"


def _join(kind, **more):
    return {"kind": kind, **more}


def _within(kind, topic, **more):
    return _join(kind, stream=topic, before=BEFORE, after=AFTER, grace=GRACE) | more


def as_of(kind, history):
    return Case(
        f"c, v, name, y FROM s {kind} JOIN b FOR SYSTEM_TIME AS OF s.ROWTIME ON c = id",
        ("v", "name", "y"),
        (_S, _join(kind, table="b", on="c", history=history)),
        properties=f", history_retention='{_ms(history)}'",
    )


_S, _A = {"stream": "s"}, {"table": "a"}
_BOUNDS = f"WITHIN ({_ms(BEFORE)}, {_ms(AFTER)})"
_WITHIN = f"{_BOUNDS} GRACE PERIOD {_ms(GRACE)}"
_TOTALS = "COUNT(*) n, COUNT(c) known, SUM(v) total"
_WINDOWS = {
    "tumbling": (f"TUMBLING (SIZE {_ms(10)}, GRACE PERIOD {_ms(GRACE)})", {"size": 10, "advance": 10}),
    "hopping": (
        f"HOPPING (SIZE {_ms(10)}, ADVANCE BY {_ms(4)}, GRACE PERIOD {_ms(GRACE)})",
        {"size": 10, "advance": 4},
    ),
    "session": (f"SESSION ({_ms(3)}, GRACE PERIOD {_ms(GRACE)})", {"gap": 3}),
}

CASES = {}
for _kind in ("INNER", "LEFT"):
    CASES[f"stream-table-{_kind}"] = Case(
        f"c, v, name, y FROM s {_kind} JOIN b ON c = id", ("v", "name", "y"), (_S, _join(_kind, table="b", on="c"))
    )
    CASES[f"as-of-{_kind}"] = as_of(_kind, DAY_MS)
    CASES[f"foreign-key-{_kind}"] = Case(
        f"a.id, x, name, y FROM a {_kind} JOIN b ON ref = b.id",
        ("x", "name", "y"),
        (_A, _join(_kind, table="b", on="ref")),
        slack=20,
    )
for _kind in ("INNER", "LEFT", "RIGHT", "FULL"):
    CASES[f"streams-{_kind}"] = Case(
        f"ROWKEY, v, w, c, d FROM s {_kind} JOIN u {_WITHIN} ON s.k = u.k",
        ("v", "w", "c", "d"),
        (_S, _within(_kind, "u")),
        slack=GRACE,
    )
    CASES[f"tables-{_kind}"] = Case(
        f"ROWKEY, ref, x, name, y FROM a {_kind} JOIN b ON a.id = b.id",
        ("ref", "x", "name", "y"),
        (_A, _join(_kind, table="b")),
        slack=20,
    )
for _kind in ("LEFT", "FULL"):
    CASES[f"without-grace-{_kind}"] = Case(
        f"ROWKEY, v, w FROM s {_kind} JOIN u {_BOUNDS} ON s.k = u.k", ("v", "w"), (_S, _within(_kind, "u", grace=None))
    )
for _name, (_text, _window) in _WINDOWS.items():
    for _emit in ("CHANGES", "FINAL"):
        CASES[f"{_name}-{_emit}"] = Case(
            f"k, {_TOTALS} FROM s WINDOW {_text} GROUP BY k EMIT {_emit}",
            TOTALS,
            (_S, {"group": {**_window, "grace": GRACE, "final": _emit == "FINAL"}}),
            slack=GRACE,
        )
# Without a join these run as one stage, which is not a flow.
del CASES["tumbling-CHANGES"], CASES["hopping-CHANGES"]
CASES |= {
    "stream-and-two-tables": Case(
        "ref, v, x, y FROM s JOIN a ON c = a.id LEFT JOIN b ON ref = b.id",
        ("v", "x", "y"),
        (_S, _join("INNER", table="a", on="c"), _join("LEFT", table="b", on="ref")),
    ),
    "three-streams": Case(
        f"s.k, v, w, z FROM s JOIN u {_BOUNDS} ON s.k = u.k JOIN t {_BOUNDS} ON s.k = t.k",
        ("v", "w", "z"),
        (_S, _within("INNER", "u", grace=DAY_MS), _within("INNER", "t", grace=DAY_MS)),
        slack=20,
    ),
    "streams-then-group": Case(
        f"d, {_TOTALS} FROM s JOIN u {_BOUNDS} ON s.k = u.k GROUP BY d",
        TOTALS,
        (_S, _within("INNER", "u", grace=DAY_MS), {"on": "d", "group": {}}),
        slack=20,
    ),
    "table-then-window": Case(
        f"name, {_TOTALS} FROM s JOIN b ON k = id WINDOW {_WINDOWS['tumbling'][0]} GROUP BY name",
        TOTALS,
        (_S, _join("INNER", table="b"), {"on": "name", "group": {**_WINDOWS["tumbling"][1], "grace": GRACE}}),
    ),
}


def records(case, seed, count, disorder):
    """Records of the case's topics, at most `disorder` ms behind, with ties, nulls, tombstones and pauses."""
    pick, now, found = random.Random(seed), 1_000, []
    for serial in range(count):
        now += pick.choice([0, 0, 0, 1, 1, 1, 2, 3]) if pick.random() < 0.96 else 15
        topic = pick.choice(case.topics)
        text, number = COLUMNS[topic]
        value = {text: pick.choice([*"ppqqrrz", None]), number: serial}
        is_empty = pick.random() < (0.25 if topic in TABLES else 0.04)
        time = now - pick.choice([0, 0, pick.randint(0, disorder), disorder * pick.randint(0, 1)])
        found.append(Record(topic, pick.choice([*"ppppqqqqrrr", None]), time, None if is_empty else value))
    return found


def closing(case):
    """Records that close every window."""
    streams = [topic for topic in case.topics if topic not in TABLES]
    return [Record(topic, "end", 5_000, {COLUMNS[topic][0]: "end", COLUMNS[topic][1]: -1}) for topic in streams]


def cut(found, seed, most):
    """Batches of 1 to `most` records."""
    pick, batches, at = random.Random(seed), [], 0
    while at < len(found):
        batches.append(found[at : (at := at + pick.randint(1, most))])
    return batches


def in_turn(case, batch):
    """The order in which one task takes a backlog: the earliest of the topics' next records, at a tie the later source's.

    A dead letter does not hold back the records behind it.
    """

    def time(queue):
        return queue[0].time if queue[0].value or queue[0].topic in TABLES else -1

    queues = [[each for each in batch if each.topic == topic] for topic in reversed(case.topics)]
    return [min(filter(None, queues), key=time).pop(0) for _ in batch]
