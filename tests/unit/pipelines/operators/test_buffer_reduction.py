"""The least and greatest strings of groups are those by unsigned bytes."""

import random

import numpy as np
import pyarrow as pa
import pytest

from pipelines.operators.aggregate.groups import Groups
from pipelines.operators.buffer_reduction import extreme


@pytest.mark.parametrize("kind", [pa.string(), pa.binary()])
@pytest.mark.parametrize("function", ["min", "max"])
def test_extremes_of_strings_equal_arrows(function, kind):
    draw = random.Random(1)
    texts = [draw.choice([None, "".join(draw.choices("\0aé\uffff😀", k=draw.randrange(4)))]) for _ in range(1_003)]
    groups = Groups.numbered(np.array(draw.choices(range(300), k=1_000)), 300)
    for values in (pa.array(texts, kind)[3:], pa.nulls(1_000, kind), pa.array([""] * 1_000, kind)):
        assert [groups.aggregate(function, values)] == extreme(function, groups, values)
