"""Every deliberate difference from Kafka Streams that the seeded input meets, as a change of its results.

Each function takes the records and, for each, the results that it caused, and gives ours in the same form.
docs/reference/sql-joins.md has the reasons.
"""

from itertools import accumulate
from typing import NamedTuple

from tests.support.interop.topologies.cases import AFTER, BEFORE, COLUMNS, GRACE

_KEEP_MS = {"s": AFTER + GRACE, "u": BEFORE + GRACE}


class Result(NamedTuple):
    key: str | tuple | None
    time: int
    value: tuple | None


def without_idle_tombstones(_records, results):
    """No tombstone for a row that does not exist, or that the same record writes again."""
    existing, found = set(), []
    for some in results:
        written = {each.key for each in some if each.value is not None}
        found.append([each for each in some if each.value is not None or each.key in existing - written])
        existing = (existing - {each.key for each in some}) | written
    return found


def of_a_foreign_key(records, results):
    """A result has the latest time of its two rows, and each change of a left row without a result is a tombstone."""
    left, found = {}, []
    for record, some in zip(records, without_idle_tombstones(records, results), strict=True):
        if record.topic == "a" and record.key is not None:
            if not some and record.key in left:
                some = [Result(record.key, record.time, None)]
            left.pop(record.key, None)
            left |= {record.key: record.time} if record.value else {}
        found.append([each._replace(time=max(each.time, left.get(each.key, 0))) for each in some])
    return found


def stream_times(records):
    return list(accumulate((each.time if each.value else 0 for each in records), max))


def late_rows(records, outer):
    """The positions of the rows that have expired on arrival, but for those of the `outer` topics."""
    timed = enumerate(zip(records, stream_times(records), strict=True))
    expired = (at for at, (row, now) in timed if row.value and row.key and row.time + _KEEP_MS[row.topic] < now)
    return [at for at in expired if records[at].topic not in outer]


def of_two_streams(records, results, outer):
    """A row that has expired matches nothing, unless it arrives so in one of the `outer` topics, which lose no row.

    Kafka Streams matches a row for as long as its store happens to hold it. It emits unmatched rows with the next
    record that has a key and is in order; we emit them as soon as stream time has passed.
    """
    now = stream_times(records)
    position = {(row.topic, row.value[COLUMNS[row.topic][1]]): at for at, row in enumerate(records) if row.value}

    def expiry(at):
        deadline = records[at].time + _KEEP_MS[records[at].topic]
        return next((later for later in range(at, len(records)) if now[later] > deadline), len(records))

    def is_there(row, at):
        return expiry(row) > at or (row == at and records[row].topic in outer)

    found, seen, matched = [[] for _ in records], set(), set()
    for at, some in enumerate(results):
        for each in some:
            rows = [position[side] for side in zip("su", each.value, strict=False) if side[1] is not None]
            seen.update(rows)
            if each.key is None or (len(rows) == 2 and all(is_there(row, at) for row in rows)):
                found[at].append(each)
                matched.update(rows)
    for at in sorted(seen - matched):
        row = records[at]
        if row.topic in outer and expiry(at) < len(records):
            value = tuple(row.value.get(name) for name in "vwcd")
            found[expiry(at)].append(Result(row.key, row.time, value))
    return found
