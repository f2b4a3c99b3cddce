"""What 61e590fc deploys besides `shop_job.py`, the input of both pipelines, and a plain-Python model of their results.

Nothing here imports the product. A model takes the waves of input so far and returns the results.
"""

import random
from collections import Counter, defaultdict
from dataclasses import dataclass

SQL_PIPELINE, SCRIPT_PIPELINE = "shop_sql", "shop_script"
TOPICS = ORDERS, RETURNS, SHOPS, AREAS = "shop_orders", "shop_returns", "shop_shops", "shop_areas"
PARTITIONS = TASKS = 2
# The release commits waves 0 and 1, and is killed in wave 2. Wave 3 is the last.
UNFINISHED_WAVE = 2
START_MS, MINUTE_MS = 1_767_258_000_000, 60_000
_SHOPS = ["oslo", "umea", "rome", "łódź", "bern", "kiel", "cork", "graz"]
_BUYERS = ["ann", "bo", "cy", "di", "ed", "flo"]
_AREAS = ["north", "south", "east", "west", "coast"]
# Its orders move the watermark past all others. Nothing moves it past them.
_CLOSER = "closer"

_COLUMNS = "id BIGINT, shop STRING, buyer STRING, qty INT"
SQL = f"""
CREATE STREAM orders ({_COLUMNS}) WITH (kafka_topic='{ORDERS}', value_format='json');
CREATE STREAM refunds ({_COLUMNS}) WITH (kafka_topic='{RETURNS}', value_format='json');
CREATE TABLE shops (shop STRING PRIMARY KEY, area STRING, staff INT) WITH (kafka_topic='{SHOPS}', value_format='json');
CREATE TABLE areas (code STRING PRIMARY KEY, boss STRING) WITH (kafka_topic='{AREAS}', value_format='json');
CREATE STREAM located WITH (value_format='avro') AS
  SELECT o.shop, id, area FROM orders o JOIN shops s ON o.shop = s.shop;
CREATE TABLE staffing WITH (value_format='avro') AS
  SELECT area, COUNT(*) AS n, SUM(staff) AS total FROM shops GROUP BY area;
CREATE TABLE matched WITH (value_format='avro') AS
  SELECT r.buyer, COUNT(*) AS n, SUM(o.qty) AS total
  FROM orders o JOIN refunds r WITHIN 1 HOUR GRACE PERIOD 1 HOUR ON o.shop = r.shop GROUP BY r.buyer;
CREATE TABLE managed WITH (value_format='avro') AS
  SELECT shop, staff, boss FROM shops JOIN areas ON area = code;
"""
# The stage in which each query's last batch is interrupted. If a later stage follows, it gets rows from both versions.
STOPS = {
    SQL_PIPELINE: {"located": 0, "staffing": 0, "matched": 1, "managed": 0},
    SCRIPT_PIPELINE: {"windows": 0, "pairs": 0, "running": 0, "firsts": -1, "visits": -1},
}


# Input.


@dataclass(frozen=True)
class Record:
    """A source record; `row` is None for a tombstone. A `late` one is behind the script's watermark."""

    topic: str
    partition: int
    key: str | None
    row: dict | None
    late: bool = False


def _sale(topic, number, shop, buyer, qty, ms, late=False):
    row = {"id": number, "shop": shop, "buyer": buyer, "qty": qty, "ms": ms}
    return Record(topic, number % PARTITIONS, None, row, late)


def _waves():
    """Wave w has event times from minute 10w - 12 to 10w + 10, so it meets the state of the two waves before it.

    The watermark is 13 minutes behind. So every batch but the first evicts, and only the marked records are late.
    """
    rng, waves, orders = random.Random(61), [], []
    for wave in range(UNFINISHED_WAVE + 2):
        records, first_ms = [], START_MS + (10 * wave - 12) * MINUTE_MS
        for at, area in enumerate(_AREAS):
            if wave == 0 or at % 3 == wave % 3:
                records.append(Record(AREAS, at % PARTITIONS, area, {"boss": f"{area}-{wave}"}))
        for at, shop in enumerate(_SHOPS):
            if wave == 0 or (at + wave) % 3:
                row = {"area": _AREAS[(at + wave) % len(_AREAS)], "staff": rng.randint(1, 20)}
                records.append(Record(SHOPS, at % PARTITIONS, shop, None if wave and at == 2 * wave + 1 else row))
        new = [
            _sale(
                RETURNS if number % 3 == 0 else ORDERS,
                number,
                *(rng.choice(_SHOPS), rng.choice(_BUYERS), rng.randint(1, 9)),
                first_ms + rng.randrange(22 * MINUTE_MS),
            )
            for number in range(wave * 100, wave * 100 + 60)
        ]
        repeated = [each for each in orders if each.row["ms"] >= first_ms and each.row["id"] % 4 < 2]
        orders += [each for each in new if each.topic == ORDERS]
        records += [*new, *repeated]
        if wave >= UNFINISHED_WAVE:
            late_ms = START_MS - 60 * MINUTE_MS
            records += [_sale(ORDERS, wave * 100 + 70 + at, s, "ann", 1, late_ms, True) for at, s in enumerate(_SHOPS)]
        waves.append(records)
    end_ms = START_MS + 200 * MINUTE_MS
    waves[-1] += [_sale(ORDERS, 998, _CLOSER, "ann", 1, end_ms), _sale(RETURNS, 999, "nowhere", "ann", 1, end_ms)]
    return waves


WAVES = _waves()


# The SQL pipeline. A stream is a list of (key, value), and a table a dictionary.


def _rows(waves, topic):
    return [record.row for wave in waves for record in wave if record.topic == topic]


def _table(waves, topic):
    newest = {record.key: record.row for wave in waves for record in wave if record.topic == topic}
    return {key: row for key, row in newest.items() if row}


def _totals(pairs):
    groups = defaultdict(list)
    for key, number in pairs:
        groups[key].append(number)
    return {key: {"N": len(numbers), "TOTAL": sum(numbers)} for key, numbers in groups.items()}


def located(waves):
    """A wave's table changes come before its orders."""
    return [
        (order["shop"], {"ID": order["id"], "AREA": shop["area"]})
        for at, wave in enumerate(waves)
        for order in _rows([wave], ORDERS)
        if (shop := _table(waves[: at + 1], SHOPS).get(order["shop"]))
    ]


def staffing(waves):
    """An area that has lost all its shops stays, with zeros."""
    emptied = {area: {"N": 0, "TOTAL": 0} for area in _AREAS}
    return emptied | _totals((shop["area"], shop["staff"]) for shop in _table(waves, SHOPS).values())


def matched(waves):
    orders, returns = _rows(waves, ORDERS), _rows(waves, RETURNS)
    return _totals((r["buyer"], o["qty"]) for o in orders for r in returns if o["shop"] == r["shop"])


def managed(waves):
    areas, shops = _table(waves, AREAS), _table(waves, SHOPS)
    return {key: {"STAFF": shop["staff"], "BOSS": areas[shop["area"]]["boss"]} for key, shop in shops.items()}


# The script. Results are lists of tuples, once the last wave has closed every window.


def _on_time(waves):
    return [record.row for wave in waves for record in wave if record.topic == ORDERS and not record.late]


def _closed(waves):
    return [order for order in _on_time(waves) if order["shop"] != _CLOSER]


def windows(waves):
    groups = defaultdict(list)
    for order in _closed(waves):
        groups[order["shop"], order["ms"] - order["ms"] % (10 * MINUTE_MS)].append(order)
    return [(*key, sum(o["qty"] for o in some), sorted(o["id"] for o in some)) for key, some in groups.items()]


def pairs(waves):
    def returns_of(order):
        in_shop = (each for each in _rows(waves, RETURNS) if each["shop"] == order["shop"])
        return [each["id"] for each in in_shop if 0 <= each["ms"] - order["ms"] < 6 * MINUTE_MS]

    return [(order["id"], returned) for order in _closed(waves) for returned in returns_of(order) or [-1]]


def running(waves):
    totals, visits, ids, found = Counter(), Counter(), defaultdict(list), []
    for order in (order for wave in waves for order in sorted(_on_time([wave]), key=lambda order: order["id"])):
        shop = order["shop"]
        totals[shop] += order["qty"]
        visits[shop, order["buyer"]] += 1
        ids[shop].append(order["id"])
        found.append((shop, totals[shop], visits[shop, order["buyer"]], list(ids[shop])))
    return [*found, *{(order["shop"], order["ms"]) for order in _closed(waves)}]


def firsts(waves):
    return list({(order["id"], order["qty"]) for order in _on_time(waves)})


def visits(waves):
    sessions = []
    for shop, ms, _, qty in sorted({(o["shop"], o["ms"], o["id"], o["qty"]) for o in _closed(waves)}):
        if not (sessions and sessions[-1][-1][0] == shop and ms <= sessions[-1][-1][1] + 4 * MINUTE_MS):
            sessions.append([])
        sessions[-1].append((shop, ms, qty))
    return [(*rows[0][:2], len(rows), sum(qty for *_, qty in rows)) for rows in sessions]
