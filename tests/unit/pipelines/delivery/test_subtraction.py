"""Queries share a table with an appender, edits and compactions. Each rewind leaves exactly the rows that it should."""

import random
from collections import Counter
from itertools import count

import pytest

from pipelines.tables.delta.commit import Commit
from pipelines.tables.delta.subtraction import Inseparable, subtract
from pipelines.tables.delta.writers import Writers
from pipelines.tables.owner import Owner, stamps_of

QUERIES = ("shop/a", "shop/b", "other/c")


def commit_of(added=(), removed=(), *, changes_rows=True, operation="WRITE", **fields):
    parameters = {"mode": "Append"}
    return Commit(
        frozenset(added),
        frozenset(removed),
        frozenset(),
        changes_rows,
        None,
        operation,
        parameters=parameters,
        **fields,
    )


def mark_of(owner, **fields):
    return {"identity": owner, "is_followed": True, "own_stamps": stamps_of(owner)[:1], **fields}


class Table:
    """A row is the version that has appended it, and a number. The model is what appends and deletions are in effect."""

    def __init__(self, draw):
        self.draw, self.names = draw, map(str, count())
        self.commits, self.contents, self.listed = [], {}, set()
        self.appended, self.deleted = {}, {}

    def commit(self, new, removed=(), returning=(), **fields):
        files = {next(self.names): rows for rows in new if rows}
        self.contents |= files
        self.listed = (self.listed - set(removed)) | {*files, *returning}
        self.commits.append(commit_of([*files, *returning], removed, **fields))

    def append(self, owner):
        rows = [(len(self.commits), number) for number in range(3)]
        self.appended[len(self.commits)] = owner, rows
        self.commit([rows[:1], rows[1:]], note=stamps_of(owner)[0] if owner else "")

    def compact(self):
        inputs = self.draw.sample(sorted(self.listed), min(len(self.listed), self.draw.randrange(2, 6)))
        rows = [row for name in inputs for row in self.contents[name]]
        self.commit([rows[::2], rows[1::2]], inputs, changes_rows=False, operation="OPTIMIZE")

    def delete(self):
        if self.listed:
            name = self.draw.choice(sorted(self.listed))
            self.deleted[len(self.commits)], *rest = self.contents[name]
            self.commit([rest], [name], operation="DELETE")

    def rewind(self, owner, marked):
        commits = dict(list(enumerate(self.commits))[marked + 1 :])
        writers = Writers.of(commits, mark_of(owner), owner)
        assert writers.obstacle is None
        assert [each for each in self.deleted if each > marked] == writers.edits
        found = subtract(commits, {*writers.own, *writers.edits})
        surplus, returning = ([file.path for file in each] for each in found)
        self.commit([], surplus, returning, operation="RESTORE", note=Owner(owner).rewind_note("id"), restored=marked)
        self.appended = {at: each for at, each in self.appended.items() if at <= marked or each[0] != owner}
        self.deleted = {at: row for at, row in self.deleted.items() if at <= marked}

    def require_right(self):
        right = Counter(row for _, rows in self.appended.values() for row in rows) - Counter(self.deleted.values())
        assert right == Counter(row for name in self.listed for row in self.contents[name])


@pytest.mark.parametrize("seed", range(20))
def test_rewinds_in_any_order_remove_only_their_own_rows(seed):
    draw = random.Random(seed)
    for _ in range(20):
        table, points = Table(draw), {owner: [-1] for owner in QUERIES}
        for step in draw.choices(("query", "appender", "compact", "delete", "rewind"), (6, 2, 3, 1, 2), k=40):
            owner = draw.choice(QUERIES)
            if step == "rewind":
                del points[owner][draw.randrange(len(points[owner])) + 1 :]
                table.rewind(owner, points[owner][-1])
            elif step == "query":
                table.append(owner)
                points[owner].append(len(table.commits) - 1)
            else:
                {"appender": lambda table=table: table.append(""), "compact": table.compact, "delete": table.delete}[
                    step
                ]()
            table.require_right()


def test_a_file_that_a_staying_commit_has_changed_cannot_be_taken_out():
    with pytest.raises(Inseparable):
        subtract({1: commit_of("a"), 2: commit_of("b", "a")}, {1})


@pytest.mark.parametrize(
    ("commit", "fields", "reason"),
    [
        (
            commit_of("x", note="Rollforward query shop/renamed, revision 2"),
            {"siblings": ["a"]},
            "replaying code lacks",
        ),
        (commit_of("x", note="Rollforward query shop/b, revision 2"), {"siblings": ["a", "b"]}, None),
        (commit_of("x", note="Rollforward pipeline shop, revision 2"), {}, "names only its pipeline"),
        (commit_of("x"), {"is_followed": False}, "another writer has changed rows"),
        (commit_of((), "x", operation="DELETE"), {"is_followed": False}, "another writer has changed rows"),
        (
            commit_of((), "x", operation="DELETE", note="Rollforward query shop/b"),
            {},
            "another writer has changed rows",
        ),
        (commit_of("x", has_read=True), {}, "may depend on the rows"),
        (commit_of("x", operation="COPY INTO"), {}, "another writer has changed rows"),
    ],
)
def test_only_known_commits_of_others_can_stay(commit, fields, reason):
    obstacle = Writers.of({1: commit}, mark_of("shop/a", **fields), "shop/a").obstacle
    assert obstacle is None if reason is None else reason in obstacle.reason
