"""The table of docs/reference/store-cases.md, made from the marks of the tests: `python -m tests.support.cases` writes it."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
TABLE = ROOT / "docs" / "reference" / "store-cases.md"
# Id prefix, number of cases, and subject.
SECTIONS = (
    ("KV", 66, "Key-value stores and LRU maps"),
    ("TS", 17, "Timestamped key-value stores"),
    ("W", 56, "Window stores"),
    ("TW", 4, "Timestamped window stores"),
    ("S", 29, "Session stores"),
    ("V", 33, "Versioned stores"),
    ("C", 29, "Record cache"),
    ("B", 20, "Suppression, list stores and grace periods"),
    ("CP", 11, "Checkpoints"),
    ("TX", 32, "Transactions, isolation and failed commits"),
)
_SPELLING = {"lru": "LRU", "none": "`None`"}
_METHODS = ("put_if_absent", "put_if_different", "put_all", "fetch_all")
BESIDES = {"W": ("W-36b",)}
DO_NOT_APPLY = {
    "KV-58": "Kafka Streams rejects a config setter that replaces RocksDB's table configuration. Rollforward does not "
    "expose RocksDB's option objects: `RocksConfig` holds plain values.",
    "CP-05": "Kafka Streams keeps changelog offsets in a checkpoint file. Rollforward writes a store's offset into the "
    "task's database, atomically with the store's data (see CP-11).",
    "W-49": "Kafka Streams renames segment directories of its older releases. Rollforward's segments are column "
    "families with one naming scheme, and a store with another layout version is rejected.",
}
_HEAD = """# Kafka Streams store behaviours that are tested

The [state store library](stores.md) follows the behaviour of Kafka Streams' state stores. This page lists {count} of
those behaviours: {tested} are tested and [{rest} do not apply](#behaviours-that-do-not-apply). Each row is one test,
described by its name, with the ids of the behaviours it covers. Most tests run once for each transactional mechanism,
on disk and in memory.

To run all of them:

    pytest tests -m case

A test declares its ids with `@pytest.mark.case("KV-01")`. This page is generated from those marks: after adding or
renaming such a test, run `python -m tests.support.cases`.
"""


def every_id() -> dict[str, list[str]]:
    """The ids of each section, in order."""
    found = {}
    for prefix, count, _ in SECTIONS:
        ids = [f"{prefix}-{number:02}" for number in range(1, count + 1)] + list(BESIDES.get(prefix, ()))
        found[prefix] = sorted(ids)
    return found


def marked() -> dict[str, list[tuple[str, str]]]:
    """Tests by case id: file below tests/, and test name."""
    found: dict[str, list[tuple[str, str]]] = {}
    for file in sorted((ROOT / "tests").rglob("test_*.py")):
        name = str(file.relative_to(ROOT / "tests"))
        for test, ids in _marks(ast.parse(file.read_text())):
            for one in ids:
                found.setdefault(one, []).append((name, test))
    return found


def _marks(tree: ast.Module) -> Iterator[tuple[str, list[str]]]:
    """Tests and the ids on them; a class's ids are on each of its tests."""
    for node in tree.body:
        if isinstance(node, ast.FunctionDef):
            yield node.name, _ids(node)
        elif isinstance(node, ast.ClassDef):
            for method in node.body:
                if isinstance(method, ast.FunctionDef) and method.name.startswith("test_"):
                    yield method.name, _ids(method) + _ids(node)


def _ids(node: ast.FunctionDef | ast.ClassDef) -> list[str]:
    calls = [one for one in node.decorator_list if isinstance(one, ast.Call)]
    return [
        argument.value
        for call in calls
        if ast.unparse(call.func) == "pytest.mark.case"
        for argument in call.args
        if isinstance(argument, ast.Constant) and isinstance(argument.value, str)
    ]


def table() -> str:
    """The whole file."""
    tests, ids = marked(), every_id()
    count = sum(map(len, ids.values()))
    text = [_HEAD.format(count=count, tested=count - len(DO_NOT_APPLY), rest=len(DO_NOT_APPLY)).rstrip()]
    for prefix, _, about in SECTIONS:
        text += [f"\n## {about}\n", "| Behaviour | Ids | Test file |", "|---|---|---|", *_rows(ids[prefix], tests)]
    text += ["\n## Behaviours that do not apply\n", "| Id | Reason |", "|---|---|"]
    text += [f"| {one} | {reason} |" for one, reason in DO_NOT_APPLY.items()]
    return "\n".join(text) + "\n"


def _rows(ids: list[str], tests: dict[str, list[tuple[str, str]]]) -> Iterator[str]:
    """One row for each test that covers any of the ids, in the order of the ids."""
    covered: dict[tuple[str, str], list[str]] = {}
    for one in ids:
        for test in tests.get(one, []):
            covered.setdefault(test, []).append(one)
    for (file, name), its_ids in covered.items():
        words = (_SPELLING.get(word, word) for word in name.removeprefix("test_").split("_"))
        sentence = " ".join(words)
        for method in _METHODS:
            sentence = sentence.replace(method.replace("_", " "), f"`{method}`")
        yield f"| {sentence[0].upper()}{sentence[1:]} | {', '.join(its_ids)} | [{Path(file).name}](../tests/{file}) |"


if __name__ == "__main__":
    TABLE.write_text(table())
