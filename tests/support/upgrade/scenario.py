"""The pipeline of the upgrade tests: its SQL, its input, and a plain-Python model of its results.

Nothing here imports the product, so the model stays independent of both the release and the working tree.
"""

import json
import random
import statistics
import struct
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal

PIPELINE = "upgrade"
PARTITIONS = 3
TASKS = 6
SHOPS = [f"shop-{number:02}" for number in range(30)]
ITEMS = ["tea", "rice", "café", "salt"]
START_MS = 1_700_000_040_000
MINUTE_MS = 60_000
# The time between waves of input. Windows of a minute span two of them.
WAVE_MS = 40_000
POISON_WIDTH = 2_000_000_000
# The release snapshots after wave 0, commits wave 1, and is killed while it commits wave 2.
UNFINISHED_WAVE = 2

SOURCES = {
    "sales": ("STREAM", "shop VARCHAR KEY, item VARCHAR, qty INT, weight DOUBLE", "json"),
    "invoices": ("STREAM", "shop VARCHAR KEY, amount DECIMAL(20, 2), tags ARRAY<VARCHAR>", "json"),
    "stock": ("TABLE", "sku VARCHAR PRIMARY KEY, shop VARCHAR, units INT", "json"),
    "meters": ("STREAM", "id BIGINT KEY, site VARCHAR, kwh INT", "delimited"),
    "notes": ("STREAM", "id INT KEY, body VARCHAR", "kafka"),
    "labels": ("STREAM", "id VARCHAR KEY, width INT", "json"),
}


def topic_of(source):
    return f"{PIPELINE}_{source}"


# Input.


@dataclass(frozen=True)
class Record:
    """A source record. `row` is its decoded value; it is None for a tombstone and for a malformed record."""

    source: str
    partition: int
    key: bytes | None
    value: bytes | None
    time_ms: int
    row: dict | None = None
    late: bool = False

    @property
    def malformed(self):
        return self.row is None and self.value is not None


def wave(number):
    """The records of one wave, in the order they are produced. Every wave updates every shop and has bad records."""
    rng = random.Random(number)
    now_ms = START_MS + number * WAVE_MS
    sources = (_sales, _invoices, _stock, _meters, _notes, _labels)
    return [record for source in sources for record in source(number, rng, now_ms)]


def _json_record(source, index, key, time_ms, row, late=False):
    return Record(source, index % PARTITIONS, key and key.encode(), json.dumps(row).encode(), time_ms, row, late)


def _sales(number, rng, now_ms):
    def sale(index, shop, time_ms, late=False):
        row = {"item": rng.choice(ITEMS), "qty": rng.randint(1, 9), "weight": rng.randint(1, 40) / 4}
        return _json_record("sales", index, shop, time_ms, row, late)

    if number:
        # These come first, so only the stream time stored by the previous batch can make them late.
        yield from (sale(index, shop, START_MS - 1440 * MINUTE_MS, late=True) for index, shop in enumerate(SHOPS))
    for index, shop in enumerate(SHOPS * 2):
        yield sale(index, shop, now_ms + index * 500)
    for index in range(6):
        yield sale(index, None, now_ms + 30_000)
        for value in (b'{"item": "tea", "qty": %d' % index, b"[%d]" % index):
            yield Record("sales", index % PARTITIONS, SHOPS[index].encode(), value, now_ms + 30_000)


def _invoices(number, rng, now_ms):
    for index, shop in enumerate(SHOPS):
        # More digits than a double holds.
        amount, tags = Decimal(rng.randrange(10**18)).scaleb(-2), rng.sample(ITEMS, rng.randint(0, 3))
        value = f'{{"amount": {amount}, "tags": {json.dumps(tags)}}}'.encode()
        yield Record("invoices", index % PARTITIONS, shop.encode(), value, now_ms, {"amount": amount, "tags": tags})
    # The release words the reasons of these with Python reprs, and routes each dead letter by a hash of that text.
    for index, amount in enumerate(["1e400", '"twelve"', "{}"] * 6):
        value = f'{{"amount": {amount}, "tags": []}}'.encode()
        yield Record("invoices", index // 6, SHOPS[index].encode(), value, now_ms)


def _stock(number, rng, now_ms):
    for index in range(45):
        if number and rng.random() < 0.2:
            yield Record("stock", index % PARTITIONS, f"sku-{index}".encode(), None, now_ms)
        else:
            row = {"shop": rng.choice(SHOPS), "units": rng.randint(0, 20)}
            yield _json_record("stock", index, f"sku-{index}", now_ms, row)
    for index in range(6):
        yield Record("stock", index % PARTITIONS, f"sku-{index}".encode(), b"{broken", now_ms)


def _meters(number, rng, now_ms):
    for index in range(30):
        row = {"site": rng.choice(ITEMS), "kwh": rng.randint(0, 500)}
        value = f"{row['site']},{row['kwh']}".encode()
        yield Record("meters", index % PARTITIONS, struct.pack(">q", index), value, now_ms, row)
    for index in range(6):
        yield Record("meters", index % PARTITIONS, struct.pack(">q", index), b"one,field,too many", now_ms)


def _notes(number, rng, now_ms):
    for index in range(9):
        body = f"{rng.choice(ITEMS)} {number}"
        yield Record("notes", index % PARTITIONS, struct.pack(">i", index), body.encode(), now_ms, {"body": body})
    for index in range(PARTITIONS):
        yield Record("notes", index, struct.pack(">i", index), b"\xff not UTF-8", now_ms)


def _labels(number, rng, now_ms):
    for index in range(PARTITIONS):
        # LPAD raises for this width. The release finds the record by bisection and names it in the batch's plan.
        width = POISON_WIDTH if (number, index) == (UNFINISHED_WAVE, 1) else 6 + number
        yield _json_record("labels", index, f"l{index}", now_ms, {"width": width})


# The model.


@dataclass(frozen=True)
class Query:
    """A query and its model, a function from the accepted source records to (key, value) results.

    The results of a `table` are compared by the last value of each key, and all others record by record.
    `rejects` says which well-formed records the query sends to the dead-letter topic.
    """

    name: str
    source: str
    sql: str
    model: Callable
    table: bool = False
    rejects: Callable = lambda record: False
    into: str = ""

    @property
    def topic(self):
        return f"{PIPELINE}-{self.into or self.name}"

    @property
    def statement(self):
        return f"INSERT INTO {self.into} {self.sql};" if self.into else f"{self.sql};"

    def is_dead_letter(self, record):
        return record.source == self.source and (record.malformed or self.rejects(record))

    def results(self, records):
        return list(self.model([r for r in records if r.source == self.source and not self.is_dead_letter(r)]))


def stream(name, source, select, model, **more):
    return Query(name, source, f"CREATE STREAM {name} AS {select}", model, **more)


def aggregate(name, source, select, value, keys=lambda record: [record.key], key_format="kafka"):
    """A table with one row for each of the records' `keys`, whose `value` is computed from the group's columns."""

    def model(records):
        groups = defaultdict(lambda: defaultdict(list))
        for record in records:
            for key in keys(record):
                for column, field in record.row.items():
                    groups[key][column].append(field)
        return [(key, value(**columns)) for key, columns in groups.items()]

    sql = f"CREATE TABLE {name} WITH (key_format='{key_format}') AS {select}"
    return Query(name, source, sql, model, table=True, rejects=lambda record: record.key is None)


def windows(size_ms, advance_ms):
    def keys(record):
        newest = record.time_ms - record.time_ms % advance_ms
        starts = [] if record.late else range(newest, record.time_ms - size_ms, -advance_ms)
        return [record.key + struct.pack(">q", start) for start in starts]

    return keys


def json_key(columns):
    return json.dumps(columns, separators=(",", ":"), ensure_ascii=False).encode()


def running_totals(records):
    count, total = Counter(), Counter()
    for record in records:
        count[record.key] += 1
        total[record.key] += record.row["qty"]
        yield record.key, {"N": count[record.key], "TOTAL": total[record.key]}


def stock_by_shop(records):
    # A shop that has lost all its rows stays in the table, with zeros.
    shops = {record.row["shop"] for record in records if record.row}
    rows = [row for row in {record.key: record.row for record in records}.values() if row]
    for shop in shops:
        units = [row["units"] for row in rows if row["shop"] == shop]
        yield shop.encode(), {"SKUS": len(units), "TOTAL": sum(units)}


def sales_where(keep):
    return lambda records: [(r.key, {"ITEM": r.row["item"], "QTY": r.row["qty"]}) for r in records if keep(r.row)]


QUERIES = [
    stream(
        "notable",
        "sales",
        "SELECT shop, item, qty FROM sales WHERE qty > 6",
        sales_where(lambda row: row["qty"] > 6),
    ),
    Query(
        "smallest",
        "sales",
        "WITH (query_id='smallest') SELECT shop, item, qty FROM sales WHERE qty = 1",
        sales_where(lambda row: row["qty"] == 1),
        into="notable",
    ),
    stream(
        "shouted",
        "sales",
        "SELECT shop, UCASE(item) AS item, weight * 2 AS doubled FROM sales",
        lambda records: [(r.key, {"ITEM": r.row["item"].upper(), "DOUBLED": r.row["weight"] * 2}) for r in records],
    ),
    stream(
        "tagged",
        "invoices",
        "SELECT shop, EXPLODE(tags) AS tag, amount FROM invoices",
        lambda records: [(r.key, {"TAG": tag, "AMOUNT": r.row["amount"]}) for r in records for tag in r.row["tags"]],
    ),
    stream(
        "loud_notes",
        "notes",
        "SELECT id, UCASE(body) AS body FROM notes",
        lambda records: [(r.key, r.row["body"].upper().encode()) for r in records],
    ),
    stream(
        "padded",
        "labels",
        "SELECT id, LPAD('x', width, '.') AS label FROM labels",
        lambda records: [(r.key, {"LABEL": "x".rjust(r.row["width"], ".")}) for r in records],
        rejects=lambda record: record.row["width"] == POISON_WIDTH,
    ),
    aggregate(
        "totals",
        "sales",
        "SELECT shop, COUNT(*) AS n, SUM(qty) AS total, MIN(qty) AS low, MAX(qty) AS high FROM sales GROUP BY shop",
        lambda qty, **_: {"N": len(qty), "TOTAL": sum(qty), "LOW": min(qty), "HIGH": max(qty)},
    ),
    Query(
        "running",
        "sales",
        "CREATE TABLE running WITH (emit='every-record') AS "
        "SELECT shop, COUNT(*) AS n, SUM(qty) AS total FROM sales GROUP BY shop",
        running_totals,
        rejects=lambda record: record.key is None,
    ),
    aggregate(
        "averages",
        "sales",
        "SELECT shop, item, COUNT(*) AS n, AVG(qty) AS mean FROM sales GROUP BY shop, item",
        lambda qty, **_: {"N": len(qty), "MEAN": statistics.fmean(qty)},
        keys=lambda record: [json_key({"SHOP": record.key.decode(), "ITEM": record.row["item"]})],
        key_format="json",
    ),
    aggregate(
        "weights",
        "sales",
        "SELECT shop, COUNT(*) AS n, SUM(weight) AS total, MAX(item) AS last_item FROM sales GROUP BY shop",
        lambda weight, item, **_: {"N": len(weight), "TOTAL": sum(weight), "LAST_ITEM": max(item)},
    ),
    aggregate(
        "ordered",
        "sales",
        "SELECT shop, COUNT(*) AS n, EARLIEST_BY_OFFSET(item) AS oldest, LATEST_BY_OFFSET(weight) AS newest, "
        "LATEST_BY_OFFSET(qty, 5) AS recent, STDDEV_SAMPLE(qty) AS spread FROM sales GROUP BY shop",
        lambda item, qty, weight: {
            "N": len(qty),
            "OLDEST": item[0],
            "NEWEST": weight[-1],
            "RECENT": qty[-5:],
            "SPREAD": statistics.stdev(qty),
        },
    ),
    aggregate(
        "collected",
        "sales",
        "SELECT shop, COUNT(*) AS n, COLLECT_LIST(qty) AS every_qty, COLLECT_SET(item) AS items, "
        "COUNT_DISTINCT(qty) AS sizes, TOPK(weight, 3) AS heaviest, HISTOGRAM(item) AS counts FROM sales GROUP BY shop",
        lambda item, qty, weight: {
            "N": len(qty),
            "EVERY_QTY": qty,
            "ITEMS": list(dict.fromkeys(item)),
            "SIZES": len(set(qty)),
            "HEAVIEST": sorted(weight, reverse=True)[:3],
            "COUNTS": dict(Counter(item)),
        },
    ),
    aggregate(
        "revenue",
        "invoices",
        "SELECT shop, COUNT(*) AS n, SUM(amount) AS total, MAX(amount) AS high FROM invoices GROUP BY shop",
        lambda amount, **_: {"N": len(amount), "TOTAL": sum(amount), "HIGH": max(amount)},
    ),
    aggregate(
        "per_minute",
        "sales",
        "SELECT shop, COUNT(*) AS n, SUM(qty) AS total FROM sales "
        "WINDOW TUMBLING (SIZE 1 MINUTE, GRACE PERIOD 1 HOUR) GROUP BY shop",
        lambda qty, **_: {"N": len(qty), "TOTAL": sum(qty)},
        keys=windows(MINUTE_MS, MINUTE_MS),
    ),
    aggregate(
        "hopping",
        "sales",
        "SELECT shop, COUNT(*) AS n, SUM(qty) AS total FROM sales "
        "WINDOW HOPPING (SIZE 2 MINUTES, ADVANCE BY 1 MINUTE, GRACE PERIOD 1 HOUR) GROUP BY shop",
        lambda qty, **_: {"N": len(qty), "TOTAL": sum(qty)},
        keys=windows(2 * MINUTE_MS, MINUTE_MS),
    ),
    aggregate(
        "usage",
        "meters",
        "SELECT id, COUNT(*) AS n, SUM(kwh) AS total FROM meters GROUP BY id",
        lambda kwh, **_: f"{len(kwh)},{sum(kwh)}".encode(),
    ),
    Query(
        "low_stock",
        "stock",
        "CREATE TABLE low_stock AS SELECT sku, shop, units FROM stock WHERE units < 8",
        lambda records: [
            (r.key, {"SHOP": r.row["shop"], "UNITS": r.row["units"]} if r.row and r.row["units"] < 8 else None)
            for r in records
        ],
        table=True,
    ),
    Query(
        "shop_stock",
        "stock",
        "CREATE TABLE shop_stock AS SELECT shop, COUNT(*) AS skus, SUM(units) AS total FROM stock GROUP BY shop",
        stock_by_shop,
        table=True,
    ),
]
BY_NAME = {query.name: query for query in QUERIES}


def declaration(source):
    kind, columns, value_format = SOURCES[source]
    return f"CREATE {kind} {source} ({columns}) WITH (kafka_topic='{topic_of(source)}', value_format='{value_format}');"


def script(queries):
    """The file to deploy."""
    sources = dict.fromkeys(query.source for query in queries)
    return "\n".join([*map(declaration, sources), *(query.statement for query in queries)]) + "\n"


# A second pipeline, defined with `rollforward sql`, which makes a pipeline of each query.
CONSOLE_PIPELINE, CONSOLE_TOPIC = "ctas_console_totals", "upgrade_console_totals"
CONSOLE_SQL = declaration("sales") + BY_NAME["totals"].statement.replace(
    "totals WITH (", f"console_totals WITH (kafka_topic='{CONSOLE_TOPIC}', "
)


def comparable(value):
    """A result value in a form that ignores field order and the last bits of a double, and that can be hashed."""
    if isinstance(value, dict):
        return tuple(sorted((name, comparable(field)) for name, field in value.items()))
    if isinstance(value, list):
        return tuple(map(comparable, value))
    return round(Decimal(value), 9) if isinstance(value, float | Decimal) else value


def as_result(key, value):
    """A row of a store, given as its key and value columns, as the (key, comparable value) of the result topic."""
    if "ID" in key:
        return struct.pack(">q", key["ID"]), ",".join(map(str, value.values())).encode()
    if "ITEM" in key:
        return json_key(key), comparable(value)
    window = struct.pack(">q", key["WINDOWSTART"]) if "WINDOWSTART" in key else b""
    return key["SHOP"].encode() + window, comparable(value)
