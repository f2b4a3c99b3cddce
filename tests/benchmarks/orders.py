"""Orders of about 170 bytes of JSON, with a decimal, a double, a nested object, an array, an optional field and escapes."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from statestore.columnar.columns import RECORDS
from tests.benchmarks.bids import FIRST_MS, rows
from tests.benchmarks.outputs import Rows

COUNTRIES = ("de", "fr", "us", "Us", "jp", "br", "in", "gb")
METHODS = ("express", "standard_post", "pickup_point")
TAGS = ("[]", '["gift"]', '["sale","new"]', '["sale","bulk","eco"]')
NOTES = (',"note":"ring \\"twice\\"\\nthen wait"', ',"note":"caf\\u00e9 next door"', ',"note":null', *[""] * 7)


def frame(records: int) -> pd.DataFrame:
    """The orders, with their texts as positions in the lists above. Weights are eighths, so any order of adding is exact."""
    random = np.random.default_rng(2)
    bounds = {"customer": 10_000, "cents": 50_000, "eighths": 400, "zip": 90_000}
    bounds |= {"country": len(COUNTRIES), "method": len(METHODS), "tags": len(TAGS), "note": len(NOTES)}
    return pd.DataFrame({name: random.integers(0, most, records, np.int32) for name, most in bounds.items()})


def keys(orders: pd.DataFrame) -> pa.Array:
    """The record keys."""
    return _text(orders["customer"]).cast(pa.binary())


def records(orders: pd.DataFrame) -> pa.RecordBatch:
    """The orders as records (`columns.RECORDS`)."""
    times = pa.array(FIRST_MS + orders.index.to_numpy())
    cents, eighths = orders["cents"], orders["eighths"]
    pieces = [
        *('{"id":"o-', _number(orders), '","customer":', _text(orders["customer"])),
        *(',"country":"', _one_of(COUNTRIES, orders["country"])),
        *('","amount":', _text(cents // 100), ".", pc.utf8_lpad(_text(cents % 100), 2, "0")),
        *(',"weight":', _text(eighths // 8), ".", _text(eighths % 8 * 125)),
        *(',"shipping":{"method":"', _one_of(METHODS, orders["method"]), '","zip":"', _zip(orders), '"}'),
        *(',"tags":', _one_of(TAGS, orders["tags"]), _one_of(NOTES, orders["note"])),
        *(',"placed":', times.cast(pa.string()), "}"),
    ]
    values = pc.binary_join_element_wise(*pieces, "").cast(pa.binary())
    return pa.RecordBatch.from_arrays([keys(orders), values, times], schema=RECORDS)


def weights(orders: pd.DataFrame) -> Rows:
    """Count and total weight per customer, outside the US."""
    abroad = orders[~orders["country"].isin([COUNTRIES.index("us"), COUNTRIES.index("Us")])]
    found = abroad.groupby("customer")["eighths"].agg(N="size", TOTAL="sum")
    return rows(found.assign(TOTAL=found["TOTAL"] / 8))


def amounts(orders: pd.DataFrame) -> Rows:
    """Count and total amount per customer, except for pickups."""
    shipped = orders[orders["method"] != METHODS.index("pickup_point")]
    found = shipped.groupby("customer")["cents"].agg(N="size", TOTAL="sum")
    return rows(found.assign(TOTAL=found["TOTAL"] / 100))


def labels(orders: pd.DataFrame) -> pa.Table:
    """Shipping labels of the orders that weigh at least 25."""
    heavy = orders[orders["eighths"] >= 200]
    region = pc.binary_join_element_wise(
        _one_of([each.upper() for each in COUNTRIES], heavy["country"]), _zip(heavy), "-"
    )
    method = _one_of([each.replace("_", " ") for each in METHODS], heavy["method"])
    return pa.table({"SERIAL": _number(heavy), "REGION": region, "METHOD": method})


def _text(column: pd.Series | np.ndarray) -> pa.Array:
    return pa.array(np.asarray(column)).cast(pa.string())


def _one_of(texts: tuple[str, ...] | list[str], column: pd.Series) -> pa.Array:
    return pa.array(texts).take(pa.array(column.to_numpy()))


def _number(orders: pd.DataFrame) -> pa.Array:
    return _text(100_000_000 + orders.index.to_numpy())


def _zip(orders: pd.DataFrame) -> pa.Array:
    return _text(10_000 + orders["zip"])
