"""The merge of partitions by time, and what users are told about the backfill of a function."""

import random
from itertools import accumulate, pairwise
from pathlib import Path

import pytest

from ops.actions.backfill import BackfillResult
from ops.dagster.backfill import check_fields, metadata_of
from pipelines.backfill import merge
from pipelines.backfill.scripts.declarations import with_declarations
from pipelines.engine.memory import Message, _records
from pipelines.plan.backfills import BackfillPlan
from pipelines.scripts.deployment.definition import Request
from pipelines.sources.parts import InMemoryPart, SourcePart
from statestore.errors import InvalidInput
from tests.support.seeds import chosen_seed


class Partitions:
    """A topic whose partitions have records with these timestamps. Each record has its offset as a header."""

    def __init__(self, times, chunk):
        self.times, self.chunk, self.read = times, chunk, 0

    def chunks(self, starts, ends, readers):
        ((slot, first),) = starts.items()
        records = [
            Message("t", None, b"v", ms, headers=(("at", b"%d" % at),)) for at, ms in enumerate(self.times[slot])
        ]
        for start in range(first, ends[slot], self.chunk):
            block = _records(slot, start, records[start : start + self.chunk])
            self.read += len(block)
            yield (SourcePart(0, slot, InMemoryPart((block,))),)

    def cuts(self, *limits):
        return merge.cuts(self, {}, dict(enumerate(map(len, self.times))), *limits)


def records_of(cut):
    for each, merge_times in zip(cut.parts, cut.merge_times, strict=True):
        offsets = [offset for block in each.part.records() for offset in block.offsets.to_pylist()]
        assert offsets == [int(pairs[0][1]) for block in each.part.records() for pairs in block.record_headers]
        yield from ((ms, each.partition, offset) for ms, offset in zip(merge_times.tolist(), offsets, strict=True))


@pytest.mark.parametrize("cut_bytes", [3, 10**6])
def test_cuts_follow_each_other_in_time_and_keep_ties_across_partitions_together(monkeypatch, cut_bytes):
    monkeypatch.setattr(merge, "_CUT_BYTES", cut_bytes)
    chance = random.Random(chosen_seed())
    for _ in range(200):
        times = [
            [max(-1, at // 2 + chance.choice([0] * 20 + [-9, -2, 3, 50])) for at in range(chance.randrange(30))]
            for _ in range(chance.randint(1, 4))
        ]
        limit, from_ms = chance.randint(1, 12), chance.choice([-1, 4])
        cuts = Partitions(times, chance.randint(1, 9)).cuts(limit, from_ms)
        found = [sorted(records_of(cut)) for cut in cuts if cut.parts]
        merged = [(ms, slot, at) for slot, some in enumerate(times) for at, ms in enumerate(accumulate(some, max))]
        assert sorted(each for each in merged if each[0] >= from_ms) == [each for cut in found for each in cut]
        assert all(len(cut) <= limit or (cut[0][0] == cut[-1][0] and cut[0][1] != cut[-1][1]) for cut in found)
        split_ms = {one[-1][0] for one, other in pairwise(found) if one[-1][0] == other[0][0]}
        assert len(split_ms) == len({each[:2] for each in merged if each[0] in split_ms})


def test_an_idle_partition_or_a_time_in_the_future_does_not_fill_the_memory():
    topic, taken = Partitions([[0, 5000], list(range(1000)), [10**15, *range(1000)]], 10), 0
    for cut in topic.cuts(20):
        assert topic.read - taken <= 60
        taken += cut.records
    assert 2003 == taken


def test_a_key_is_stored_in_one_spelling_and_a_bad_one_is_rejected():
    def stored(*given):
        return with_declarations(Request("p", Path("job.py")), given, None).idempotent

    assert ("a", "b=Id,shop") == stored("B=Id, shop", "A", "a")
    assert () == stored("")
    for given in (["q="], ["=id"], ["q=id,"], ["q=id", "q=shop"], ["q", "q=id"]):
        with pytest.raises(InvalidInput, match="--idempotent"):
            stored(*given)


@pytest.mark.parametrize(
    ("method", "destination", "action"),
    [
        ("keys", "", "corrects the sink"),
        ("range", "", "corrects the sink"),
        ("function", "", "calls the function"),
        ("destination", "again", "writes to again"),
        ("destination", "", "writes to a named destination"),
        ("none", "", "not possible"),
    ],
)
def test_a_plan_says_what_a_backfill_does(method, destination, action):
    assert action == BackfillPlan("q", method, destination=destination).action


def test_keys_that_are_left_out_are_a_warning_also_in_dagster():
    done = BackfillResult("q", "", "", False, None, {"sent": 5, "ambiguous": 2, "null_keys": 1})
    assert "2 keys whose last row is ambiguous" in done.warning and "1 row with a null" in done.warning
    assert (False, done.warning) == (check_fields(done)["passed"], check_fields(done)["description"])


@pytest.mark.parametrize(
    ("counts", "passed", "corrected"),
    [
        ({"keys": 3, "equal": 3}, True, 0),
        ({"keys": 3, "equal": 2, "added": 1}, False, 1),
        ({"keys": 3, "equal": 3, "state": 1}, False, 0),
        ({"keys": 3, "equal": 2, "expired": 1}, False, 0),
        ({"keys": 0, "equal": 0}, False, 0),
        ({"sent": 5}, False, None),
    ],
)
def test_equals_stream_passes_only_after_a_comparison_and_an_unknown_count_is_not_zero(counts, passed, corrected):
    done = BackfillResult("q", "", "", False, None, counts)
    assert (passed, corrected) == (check_fields(done)["passed"], check_fields(done)["metadata"].get("corrected"))
    assert corrected == metadata_of(done).get("corrected") == done.to_json()["corrected"]
