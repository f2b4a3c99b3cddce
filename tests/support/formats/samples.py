"""Seeded values of every type, and JSON records that are ordinary, odd or damaged."""

import math
import random
import struct
from decimal import Context, Decimal

import pyarrow as pa

from pipelines.formats.value_decoder import BlockDecoder
from pipelines.plan import Column
from pipelines.plan.types import parse_type

TYPES = (
    *("boolean", "int", "bigint", "double", "string", "bytes", "timestamp", "date", "time"),
    *("decimal(7,2)", "decimal(18,16)", "decimal(38,20)", "decimal(5,0)", "array<string>", "map<string,double>"),
    "struct<`USERID`:bigint,`HOME`:struct<`CITY`:string,`ZIP`:int>>",
    "array<struct<`SKU`:bytes,`PRICE`:decimal(9,8),`SIZES`:array<int>>>",
    "map<string,array<boolean>>",
)
COLUMNS = tuple(Column(f"S{at}", f"s{at}", type_) for at, type_ in enumerate(TYPES))
LETTERS = ['a', 'Z', '7', ' ', ',', '|', '"', "\\", "#", "-", "\n", "\r", "\t", "\0", "\x1f", "\x7f", "é", "\x85", "\u2028", "😀", "/"]  # fmt: skip


def double(dice):
    match dice.randrange(8):
        case 0:
            return dice.choice([0.0, -0.0, math.nan, math.inf, -math.inf, 1e7, 1e-3, 2e23, 5e-324, 2.0**53, 2.0**63])
        case 1:
            return struct.unpack("d", dice.randbytes(8))[0]
        case 2:
            return round(dice.uniform(-1e4, 1e4), dice.randrange(4))
        case 3:
            return 2.0 ** dice.randrange(-1074, 1024) if dice.random() < 0.5 else 2.0 ** dice.randrange(-70, 100)
        case 4:
            return float(f"{dice.randrange(1000)}e{dice.randrange(-30, 30)}")
        case 5:
            return struct.unpack("f", struct.pack("f", dice.random() * 10 ** dice.randrange(-6, 26)))[0]
    return dice.uniform(-1, 1) * 10 ** dice.randrange(-8, 28)


def value(dice, type_, nulls=0.1):
    """A value as codecs read and write it."""
    if dice.random() < nulls:
        return None
    match type_.kind:
        case "boolean":
            return dice.random() < 0.5
        case "int" | "bigint":
            bits = dice.choice([3, 20, 31 if type_.kind == "int" else 63])
            return dice.randrange(-(2**bits), 2**bits)
        case "timestamp":
            return dice.randrange(-(2**41), 2**42)
        case "date":
            return dice.randrange(-50_000, 50_000)
        case "time":
            return dice.randrange(86_400_000)
        case "double":
            return double(dice)
        case "decimal":
            limit = 10 ** dice.randrange(type_.precision + 1)
            return Decimal(dice.randrange(1 - limit, limit)).scaleb(-type_.scale, Context(prec=38))
        case "string":
            return "".join(dice.choices(LETTERS, k=dice.randrange(5)))
        case "bytes":
            return dice.randbytes(dice.choice([0, 1, 2, 3, 70]))
        case "array":
            return [value(dice, type_.inner[0], nulls) for _ in range(dice.randrange(4))]
        case "map":
            keys = dict.fromkeys(value(dice, type_.inner[0], 0) for _ in range(dice.randrange(4)))
            return [(key, value(dice, type_.inner[1], nulls)) for key in keys]
    return {name: value(dice, inner, nulls) for name, inner in zip(type_.names, type_.inner, strict=True)}


def rows(seed, columns, count, nulls=0.1):
    dice, types = random.Random(seed), [parse_type(column.type) for column in columns]
    return [[value(dice, type_, nulls) for type_ in types] for _ in range(count)]


USUAL = {
    "boolean": ["true", "false"],
    "int": ["1", "-7", "0", "2147483647", '"12"', "3.0"],
    "bigint": ["9223372036854775807", "-1709634030123", "5"],
    "double": ["0.1", "-0", "12", "1.7976931348623157e30", "2E-7", '"2.5"', "0.30000000000000004"],
    "decimal": ["0", "-3", '"7"', "-0"],
    "string": ['"a"', '"Zürich 😀"', r'"a\"b\\\/\n"', r'"\u00e9\u20AC\ud83d\ude00\u0000"', '""', "19.90", "true"],
    "bytes": ['""', '"YQ=="', '"YWI="', '"+/+/"'],
    "timestamp": ["5", '"2024-02-29T10:20:30.1234Z"', '"1969-12-31 23:59:59.5"', '"2100-03-01T00:00:00-02:30"'],
}
ODD = [
    *("1e-99999999", "1e400", "0e-500", '"1e-2000000000"', '"1\\u0065-9"', '"1e0x7f"', "1e-9", "1e99999999999999999999"),
    *("9" * 19, "9" * 27, "9" * 70, "1." + "0" * 60, "1.005", "123456", "12345.67", "1234567.5", "-0.0", "0.00000001"),
    *('"1."', '".5"', '"+1"', '" 1"', '"1e"', '"-"', '"."', '"3.0"', "NaN", '"NaN"', "[1]", "{}", "01", '"1_0"', "1.50E+1"),
    *("3000000000", "-9223372036854775808", "9223372036854775808", "18446744073709551617", "0.0000000000000000001"),
    *('{"a":1,"a":2}', '{"a":1,"\\u0061":2}', '"\\udc00"', '"\\ud800"', '"\\ud800\\u0041"', '"\\x"', '"YQ="', '"Y==="'),
    *('"2023-02-29T00:00:00Z"', '"2024-01-01T24:00:00"', '"2024-01-01T10:00:00+24:00"', '"2024-01-01"', '"10:20"'),
    *('"0000-01-01T00:00:00"', '"2024-01-01T10:00:00."', '"2024-01-01T10:00:00+01:75"', '"2024-01-01T10:00:60Z"'),
    *("[[]]", "[null,null]", "[1,]", '{"a":1,}', "[" * 70 + "]" * 70, "nul", "-", "1.", '"true"', "[" + "1," * 50 + "1]"),
    *(text for texts in USUAL.values() for text in texts),
]  # fmt: skip
NOISE = [bytes([byte]) for byte in b'{}[]",:\\-+.eE0u \n\0\x80\xc0\xc3\xe0\xed\xf0\xf4\xff'] + [b"", b"\xed\xa0\x80"]


def json_text(dice, type_, odd):
    """JSON for a type. Each part is odd with the probability `odd`."""
    if dice.random() < odd:
        return dice.choice(ODD)
    if dice.random() < 0.1 and not type_.names:
        return "null"
    comma = dice.choice([",", ", ", " ,\n"])
    if type_.kind == "array":
        return "[" + comma.join(json_text(dice, type_.inner[0], odd) for _ in range(dice.randrange(4))) + "]"
    if not type_.is_nested:
        return dice.choice(USUAL.get(type_.kind, USUAL["int"]))
    if type_.kind == "map":
        fields = [(name, type_.inner[1]) for name in dice.sample(["a", "A", "b", "é", ""], dice.randrange(4))]
    else:
        fields = [(_spelled(dice, name, odd), inner) for name, inner in zip(type_.names, type_.inner, strict=True)]
        fields = dice.sample([*fields, ("other", parse_type(dice.choice(TYPES[:5] + TYPES[-5:-3])))], len(fields))
    fields += fields[:1] if dice.random() < odd else []
    return "{" + comma.join(f'"{name}": {json_text(dice, inner, odd)}' for name, inner in fields) + "}"


def _spelled(dice, name, odd):
    unusual = [f"\\u{ord(name[0]):04x}{name[1:]}", name.upper().replace("S", "ſ"), f"é{name}"]
    return dice.choice(unusual if dice.random() < odd else [name, name.lower(), name.title()])


def damaged(dice, raw):
    at = dice.randrange(len(raw) + 1)
    return raw[:at] + dice.choice(NOISE) + (raw[at + dice.randrange(3) :] if dice.random() < 0.9 else b"")


def decoded(codec, raws, *, alone=False):
    """Each record's columns and reason as text, decoded as a block or, with `alone`, by `Codec.read`."""
    block = pa.array([b"before", *raws], pa.binary()).slice(1)
    columns, reasons = BlockDecoder(codec)._singly(block) if alone else BlockDecoder(codec).decode(block)
    for column in columns:
        column.validate(full=True)
    return [repr(row) for row in zip(*(column.to_pylist() for column in (*columns, reasons)), strict=True)]
