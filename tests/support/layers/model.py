"""Seeded files of layered queries, their input, and their results as pandas computes them.

Every stream has the key `k` and the columns `g` and `v`, and every table the key `k` and the column `v`. So any query can
read any earlier one. A relation's frame has a row for each record or change, in the order of their times `t`.
"""

import json
import random
import zlib
from collections import Counter
from dataclasses import dataclass

import pandas as pd

from pipelines.formats.windowed_keys import split_key
from pipelines.plan import Source

START_MS, WINDOW_MS, WITHIN_MS, PARTITIONS = 1_700_000_000_000, 1000, 40, 3
SOURCES = ("a", "b")
STREAM, TABLE, WINDOWS = "stream", "table", "windows"
_KEYS = [f"k{number}" for number in range(12)]
_WINDOWED = Source("", "", "json", (), window_type="tumbling", window_ms=WINDOW_MS)


@dataclass
class Relation:
    """`has_ties`: two rows of one key may have the same time, so that the latest is not defined."""

    name: str
    kind: str
    frame: pd.DataFrame
    has_ties: bool = False

    def expected(self):
        """What `contents` must give."""
        rows = self.frame
        if self.kind == STREAM:
            return Counter(zip(rows.k, rows.g, rows.v, rows.t, strict=True))
        keys = rows.k if self.kind == TABLE else zip(rows.k, rows.start, strict=True)
        return dict(zip(keys, rows.v, strict=True))

    def contents(self, records):
        """From the key, value and time of each record: the rows of a stream, or what the records leave of a table."""
        rows = [(key, json.loads(value), time) for key, value, time in records]
        if self.kind == STREAM:
            return Counter((key.decode(), row["G"], row["V"], time) for key, row, time in rows)
        if self.kind == TABLE:
            return {key.decode(): row["V"] for key, row, _ in rows}
        windows = ((split_key(key, _WINDOWED), row) for key, row, _ in rows)
        return {(key.decode(), start): row["V"] for (key, start, _), row in windows}


def input_of(seed, count):
    """Records in time order. At the end, every partition has one at the same time, so that none is behind."""
    pick, time, rows = random.Random(seed), START_MS, []
    for _ in range(count):
        time, key = time + pick.randint(1, 15), pick.choice(_KEYS)
        partition = zlib.crc32(key.encode()) % PARTITIONS
        rows.append((pick.choice(SOURCES), partition, key, pick.choice(_KEYS), pick.randrange(100), time))
    ends = [(source, partition) for source in SOURCES for partition in range(PARTITIONS)]
    rows += [(source, p, f"{source}{p}", f"{source}{p}", 1, time + 2 * WINDOW_MS) for source, p in ends]
    return pd.DataFrame(rows, columns=["source", "partition", "k", "g", "v", "t"])


class LayeredFile:
    """Two to four queries. Each reads the one before it, and the last is a join or a window."""

    # How far the newest stream's rows can be behind earlier ones. A final result waits that long for them.
    _delay_ms = 0
    _last_window_ms = WINDOW_MS

    def __init__(self, seed, records):
        self.input = input_of(seed, records)
        self._pick, self._statements = random.Random(f"file {seed}"), []
        self._all = [Relation(name, STREAM, self.input[self.input.source == name][list("kgvt")]) for name in SOURCES]
        self._add_queries(seed)
        self.results = self._all[len(SOURCES) :]

    def _add_queries(self, seed):
        count = 2 + seed % 3
        while (left := count - len(self._statements)) > 0:
            newest = self._all[-1]
            if newest.kind == TABLE:
                makers = [self._table_join if left == 2 and len(self._of(TABLE)) > 1 else self._lookup]
            elif left == 1:
                makers = [self._final, self._windows, self._pairs, *([self._lookup] if self._of(TABLE) else [])]
            else:
                makers = [self._filter, self._rekey, self._sum, self._pairs, *([self._merge] if left > 2 else [])]
                makers += [] if newest.has_ties else [self._latest]
            if newest.kind == TABLE and left > 2:
                # A second table, from a source.
                makers, newest = [self._sum], self._all[0]
            self._pick.choice(makers)(newest)

    def sql(self, prefix):
        """Each relation's topic is `<prefix>_<name>`."""
        sources = [
            f"CREATE STREAM {name} (k STRING KEY, g STRING, v BIGINT) WITH (kafka_topic='@_{name}', value_format='json')"
            for name in SOURCES
        ]
        return "".join(f"{each};\n" for each in (*sources, *self._statements)).replace("@", prefix)

    def _of(self, kind):
        return [each for each in self._all if each.kind == kind]

    def _other(self, kind, one):
        return self._pick.choice([each for each in self._of(kind) if each is not one])

    def _add(self, kind, select, frame, *, has_ties=False):
        name, what = f"q{len(self._statements)}", "STREAM" if kind == STREAM else "TABLE"
        self._statements.append(f"CREATE {what} {name} WITH (kafka_topic='@_{name}') AS {select}")
        self._all.append(Relation(name, kind, frame.sort_values("t", kind="stable"), has_ties))

    def _filter(self, s):
        frame = s.frame[s.frame.v % 3 != 0]
        self._add(STREAM, f"SELECT k, g, v FROM {s.name} WHERE v % 3 <> 0", frame, has_ties=s.has_ties)

    def _rekey(self, s):
        frame = s.frame.rename(columns={"k": "g", "g": "k"})
        self._add(STREAM, f"SELECT g AS k, k AS g, v FROM {s.name} PARTITION BY g", frame, has_ties=s.has_ties)

    def _merge(self, s):
        other = self._other(STREAM, s)
        self._add(STREAM, f"SELECT k, g, v FROM {s.name}", pd.concat([s.frame, other.frame]), has_ties=True)
        self._statements.append(f"INSERT INTO {self._all[-1].name} SELECT k, g, v FROM {other.name}")

    def _latest(self, s):
        # A string in the state makes the first batches small, so that a backlog takes several.
        self._add(TABLE, f"SELECT k, LATEST_BY_OFFSET(v) AS v, MAX(g) AS g FROM {s.name} GROUP BY k", s.frame)

    def _sum(self, s):
        frame = s.frame.assign(k=s.frame.g, v=s.frame.groupby("g").v.cumsum())
        self._add(TABLE, f"SELECT g AS k, SUM(v) AS v, MAX(k) AS g FROM {s.name} GROUP BY g", frame)

    def _lookup(self, newest):
        s, t = (newest if newest.kind == kind else self._other(kind, newest) for kind in (STREAM, TABLE))
        found = pd.merge_asof(s.frame, t.frame[list("kvt")], on="t", by="k", suffixes=("", "_t"))
        how = self._pick.choice(["INNER", "LEFT"])
        found = found.dropna() if how == "INNER" else found.fillna({"v_t": -7})
        select = f"SELECT s.k AS k, s.g AS g, s.v + COALESCE(t.v, -7) AS v FROM {s.name} s {how} JOIN {t.name} t"
        frame = found.assign(v=found.v + found.v_t.astype(int))[list("kgvt")]
        self._add(STREAM, f"{select} ON s.k = t.k", frame, has_ties=s.has_ties)

    def _table_join(self, left):
        right = self._other(TABLE, left)
        found = pd.concat([left.frame, right.frame])[list("kt")].sort_values("t")
        for column, side in (("l", left), ("r", right)):
            found = pd.merge_asof(found, side.frame[list("kvt")].rename(columns={"v": column}), on="t", by="k")
        found = found.dropna()
        select = f"SELECT l.k AS k, l.v - r.v AS v FROM {left.name} l JOIN {right.name} r ON l.k = r.k"
        self._add(TABLE, select, found.assign(v=(found.l - found.r).astype(int)))

    def _pairs(self, left):
        right = self._other(STREAM, left)
        found = left.frame.merge(right.frame, on="k", suffixes=("", "_r"))
        found = found[(found.t - found.t_r).abs() <= WITHIN_MS]
        frame = found.assign(v=found.v + found.v_r, t=found[["t", "t_r"]].max(axis=1))[list("kgvt")]
        select = f"SELECT l.k AS k, l.g AS g, l.v + r.v AS v FROM {left.name} l JOIN {right.name} r"
        within = f"WITHIN {WITHIN_MS} MILLISECONDS GRACE PERIOD 0 MILLISECONDS"
        self._add(STREAM, f"{select} {within} ON l.k = r.k", frame, has_ties=True)

    def _windows(self, s, emit="CHANGES"):
        size_ms = self._last_window_ms
        rows = s.frame.assign(start=s.frame.t // size_ms * size_ms)
        frame = rows.groupby(["g", "start"], as_index=False).agg(v=("v", "sum"), t=("t", "max"))
        frame = frame[frame.start + size_ms + self._delay_ms <= rows.t.max()] if emit == "FINAL" else frame
        window = f"WINDOW TUMBLING (SIZE {size_ms} MILLISECONDS, GRACE PERIOD 0 MILLISECONDS)"
        select = f"SELECT g AS k, SUM(v) AS v, MAX(k) AS g FROM {s.name} {window} GROUP BY g EMIT {emit}"
        self._add(WINDOWS, select, frame.rename(columns={"g": "k"}))

    def _final(self, s):
        self._windows(s, "FINAL")


class LatestFile(LayeredFile):
    """Tables of latest values, each over a stream in which several tasks wrote the records of one key."""

    def __init__(self, seed, records):
        super().__init__(seed, records)
        self.results = self._of(TABLE)

    def _add_queries(self, seed):
        a, b = self._all
        self._rekey(a)
        self._filter(self._all[-1])
        self._latest(self._all[-1])

        select = f"SELECT SUBSTRING(k, 1, 1) AS k, g, v FROM {b.name} PARTITION BY SUBSTRING(k, 1, 1)"
        self._add(STREAM, select, b.frame.assign(k=b.frame.k.str[0]))
        self._latest(self._all[-1])

        self._statements.append("CREATE STREAM bare (g STRING, v BIGINT) WITH (kafka_topic='@_a', value_format='json')")
        self._add(STREAM, "SELECT g AS k, g, v FROM bare", a.frame.assign(k=a.frame.g))
        self._latest(self._all[-1])


class DelayedFile(LayeredFile):
    """An outer join or final results feed a window without a grace period, directly or through other queries."""

    _last_window_ms = 50

    def _add_queries(self, seed):
        [self._outer_pairs, self._hopping_rows, self._tumbling_rows][seed % 3](self._all[0])
        for maker in self._pick.sample([self._filter, self._rekey, self._hopping_rows], seed // 3 % 3):
            maker(self._all[-1])
        self._pick.choice([self._final, self._windows])(self._all[-1])

    def _outer_pairs(self, left):
        right, how, within_ms = self._all[1], self._pick.choice(["LEFT", "FULL"]), 4 * WITHIN_MS
        found = left.frame.reset_index().merge(right.frame.reset_index(), on="k", suffixes=("", "_r"))
        found = found[(found.t - found.t_r).abs() <= within_ms]
        pairs = found.assign(v=found.v + found.v_r, t=found[["t", "t_r"]].max(axis=1))[list("kgvt")]
        alone = pd.concat([left.frame.drop(found["index"]), right.frame.drop(found["index_r"])][: 1 + (how == "FULL")])
        frame = pd.concat([pairs, alone[alone.t + within_ms < self.input.t.max()]])
        select = "SELECT ROWKEY AS k, COALESCE(l.g, r.g) AS g, COALESCE(l.v, 0) + COALESCE(r.v, 0) AS v"
        within = f"WITHIN {within_ms} MILLISECONDS GRACE PERIOD 0 MILLISECONDS"
        self._add(STREAM, f"{select} FROM {left.name} l {how} JOIN {right.name} r {within} ON l.k = r.k", frame)
        self._delay_ms = within_ms

    def _hopping_rows(self, s, advance_ms=WINDOW_MS // 2):
        starts = (s.frame.t // advance_ms * advance_ms - back for back in range(0, WINDOW_MS, advance_ms))
        rows = pd.concat([s.frame.assign(start=each) for each in starts])
        frame = rows.groupby(["k", "start"], as_index=False).agg(g=("g", "max"), v=("v", "sum"), t=("t", "max"))
        frame = frame[frame.start + WINDOW_MS + self._delay_ms <= rows.t.max()].rename(columns={"k": "g", "g": "k"})
        window = f"WINDOW HOPPING (SIZE {WINDOW_MS} MILLISECONDS, ADVANCE BY {advance_ms} MILLISECONDS)"
        final = f"SELECT k, MAX(g) AS g, SUM(v) AS v FROM {s.name} {window} GROUP BY k EMIT FINAL"
        self._add(STREAM, f"SELECT g AS k, k AS g, v FROM ({final}) PARTITION BY g", frame[list("kgvt")])
        self._delay_ms = WINDOW_MS - advance_ms

    def _tumbling_rows(self, s):
        self._hopping_rows(s, WINDOW_MS)
