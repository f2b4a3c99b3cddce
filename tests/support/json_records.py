"""Generates Spark schemas and JSON records for them: ordinary ones, and damaged or unusual ones.

A type is a name, or `("array", element)`, `("map", value)` or `("struct", {name: type})`.
"""

import base64
import json
from datetime import datetime, timedelta

INTEGERS = {"tinyint": 7, "smallint": 15, "int": 31, "bigint": 63}
DECIMALS = {"decimal(10,2)": (8, 2), "decimal(3,3)": (0, 3), "decimal(18,0)": (15, 0), "decimal(38,18)": (20, 18)}
SCALARS = ("string", "boolean", "float", "double", "binary", "timestamp", "timestamp_ntz", "date", *INTEGERS, *DECIMALS)
NAMES = ("id", "Total", "a b", "naïve", "名前", 'q"x', "x.y", "a/b", "ts", "value", "n", "k\\")
LETTERS = 'abcXYZ 019_-/\\"\n\t\x00\x1f\x7féß€\u2028\uffff\U0001f600'
# JSON values, and texts that are nearly such.
ODD_VALUES = [
    *[
        "null",
        "true",
        "false",
        "TRUE",
        "nul",
        "0",
        "-0",
        "-0.0",
        "0.0",
        "-0e0",
        "1",
        "-1",
        "+1",
        "01",
        "1.",
        ".5",
        "1.0",
        "1.50",
        "1e2",
        "1E+2",
        "1e-2",
        "1e99",
        "-1e-99",
        "1e400",
        "0x10",
    ],
    *[
        "127",
        "128",
        "-128",
        "-129",
        "255",
        "256",
        "32767",
        "32768",
        "-32769",
        "2147483647",
        "2147483648",
        "-2147483648",
        "-2147483649",
        "16777217",
    ],
    *["9223372036854775807", "9223372036854775808", "-9223372036854775808", "18446744073709551617", "9007199254740993"],
    *[
        "1.00000005960464477539062500001",
        "1152921573326323713",
        "3.4028236e38",
        "1e-46",
        "2e23",
        "1.0E7",
        "0.00048828125",
        "12345678.5",
    ],
    *[
        "0.005",
        "-0.005",
        "0.9995",
        "-0.0004",
        "99999999.994",
        "99999999.995",
        "0.5",
        "-2.5",
        "0.1234567890123456785",
        "999999999999999999.5",
    ],
    *[
        "1700000000",
        "1700000000123",
        "-8999999999999",
        "9223372036855",
        "1700000000.5",
        "NaN",
        "Infinity",
        "-INF",
        "'a'",
        "abc",
    ],
    *[
        "[]",
        "{}",
        "[1]",
        "[null]",
        "[[]]",
        "[{}]",
        "[1,]",
        '{"a":1}',
        '{"a":1,"a":2}',
        '{"a":null}',
        "{a:1}",
        '["a",1.50]',
        '{"\\u0061":1,"a":2}',
    ],
    *(
        '{ "a" : [ 1 , "x y" , true ] }',
        '["\\u00e9\\/\\n"]',
        '["\U0001f600é"]',
        "[-0]",
        "[1e2]",
        "[0.25,10.0,-3.5]",
        "1 /**/",
    ),
    *(
        f'"{each}"'
        for each in [
            *(
                "",
                " ",
                "1",
                " 1",
                "-0",
                "1.5",
                "1,000.5",
                "1e2",
                "0.005",
                "true",
                "null",
                "NaN",
                "Infinity",
                "-INF",
                "\t",
            ),
            *[
                "\\ud83d",
                "\\ude00",
                "\\ud83d\\ude00",
                "\\u0000",
                "\\x41",
                "\\'",
                "\\u12",
                "\\u0031",
                "YQ==",
                "YQ",
                "YR==",
                "YQ=",
                "YWI=",
                "====",
                "YQ==YQ==",
                "-_-_",
            ],
            *[
                "2024",
                "2024-02",
                "2024-02-29",
                "2023-02-29",
                "2024-2-3",
                "0000-01-01",
                "0001-01-01",
                "1582-10-10",
                "9999-12-31",
                "+12024-01-01",
            ],
            *[
                "2024-03-10T02:30:00",
                "2024-11-03T01:30:00",
                "2024-01-01T24:00:00",
                "2024-01-01T23:59:60",
                "2024-01-01T",
                "12:30:00",
            ],
            *[
                "2024-01-01T10:00",
                "2024-01-01T10:00:00.1234567891",
                "2024-01-01T10:00:00.",
                "2024-01-01T10:00:00+19:00",
            ],
            *[
                "2024-01-01T23:00:00-0530",
                "2024-01-01T23:00:00+05",
                "2024-01-01t10:00:00z",
                "1883-11-18T12:00:00",
                "20240101",
            ],
            *(
                "2024-01-01 10:00:00 UTC",
                "2024-01-01 10:00:00 Europe/Paris",
                "2024-01-01T10:00:00GMT+01:00",
                " 2024-01-01",
            ),
            *("2024-01-01T23:00:00Z", "2024-01-01 1:2:3", "1500-01-01T00:00:00Z", "epoch", "now", "1700000000"),
        ]
    ),
]
_ODD_BYTES = [
    *(bytes([each]) for each in b"{}[],:\"\\' \n\x00\x0b0-.e\x80\xff"),
    b"\xed\xa0\x80",
    b"\xef\xbb\xbf",
    b"\xc0\x80",
]


def any_type(random, depth):
    kind = random.choice(["array", "map", "struct", *[None] * 5]) if depth else None
    if kind == "struct":
        return struct_type(random, depth - 1, random.randint(1, 3))
    return (kind, any_type(random, depth - 1)) if kind else random.choice(SCALARS)


def struct_type(random, depth, width):
    return "struct", {name: any_type(random, depth) for name in random.sample(NAMES, width)}


def ddl(type_):
    if isinstance(type_, str):
        return type_
    kind, inner = type_
    if kind == "struct":
        return f"struct<{', '.join(f'`{name}`: {ddl(each)}' for name, each in inner.items())}>"
    return f"array<{ddl(inner)}>" if kind == "array" else f"map<string, {ddl(inner)}>"


def any_text(random):
    return "".join(random.choices(LETTERS, k=random.randrange(8)))


def record(random, type_, odd=0.0):
    """A JSON text of the type. Each value, and each object's set of keys, is unusual with the probability `odd`."""
    if random.random() < odd:
        return random.choice(ODD_VALUES)
    if isinstance(type_, str):
        return _scalar(random, type_)
    (kind, inner), space = type_, random.choice(["", "", " ", "\r\n\t"])

    def value(of):
        return "null" if random.random() < 0.1 else record(random, of, odd)

    if kind == "array":
        return f"[{space}{f',{space}'.join(value(inner) for _ in range(random.choice([0, 1, 2, 9])))}]"
    if kind == "map":
        fields = [(name, inner) for name in random.sample(["", "k", "K", "é", "long key"], random.randrange(4))]
    else:
        fields = [each for each in [*inner.items(), ("other", any_type(random, 1))] if random.random() < 0.85]
        random.shuffle(fields)
    if fields and random.random() < odd:
        name, again = random.choice(fields)
        fields.insert(random.randrange(len(fields) + 1), (random.choice([name, name.swapcase()]), again))
    escapes = kind == "struct" and random.random() < 0.5
    members = (f"{json.dumps(name, ensure_ascii=escapes)}{space}:{space}{value(each)}" for name, each in fields)
    return f"{{{f',{space}'.join(members)}{space}}}"


def _scalar(random, kind):
    if kind == "string":
        text = json.dumps(any_text(random), ensure_ascii=random.random() < 0.5)
        return random.choice([text, text, _scalar(random, random.choice(["bigint", "boolean", "double"]))])
    if kind in INTEGERS:
        return str(random.choice([1, -1]) * random.getrandbits(random.randint(1, INTEGERS[kind])))
    if kind in ("float", "double"):
        number = random.uniform(-1, 1) * 10 ** random.randint(-8, 12)
        return random.choice([repr(number), f"{abs(number):.2f}", f"{number:.3E}", str(int(number))])
    if kind in DECIMALS:
        whole, scale = DECIMALS[kind]
        digits = "".join(random.choices("012345678", k=random.randint(0, min(scale + 3, 16))))
        text = f"{random.choice(['', '-'])}{random.randrange(10 ** random.randint(0, whole))}.{digits}".rstrip(".")
        return random.choice([text, text, f'"{text}"'])
    if kind == "boolean":
        return random.choice(["true", "false"])
    if kind == "binary":
        return f'"{base64.b64encode(random.randbytes(random.randrange(6))).decode()}"'
    time = datetime.fromisoformat("1960-01-01") + timedelta(microseconds=random.randrange(3 * 10**15))
    text = time.isoformat(random.choice("T "), random.choice(["seconds", "milliseconds", "microseconds"]))
    if kind == "timestamp":
        return random.choice(
            [*(f'"{text}{end}"' for end in ("", "Z", "+05:30", "-08:00")), str(random.getrandbits(31))]
        )
    return f'"{text[:10] if kind == "date" else text}"'


def damaged(random, data):
    """The bytes with one cut, insertion or replacement."""
    at = random.randint(0, len(data))
    return data[:at] + random.choice([b"", *_ODD_BYTES]) + data[at + random.choice([0, 0, 1, 1, len(data)]) :]
