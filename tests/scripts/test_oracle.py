"""Every script in `jobs` gives the same results, batch by batch, on our engine as under Structured Streaming."""

import pytest

from tests.scripts.oracle import JOBS, on_our_engine, on_spark, shop_batches

QUICK = {"route_with_headers", "deduplicate_then_window"}
NAMES = sorted(path.stem for path in JOBS.glob("*.py") if path.stem != "shop")


@pytest.mark.parametrize(
    "name", [name if name in QUICK else pytest.param(name, marks=pytest.mark.full) for name in NAMES]
)
def test_results_agree_with_structured_streaming(script_spark, tmp_path, name):
    script, batches = JOBS / f"{name}.py", shop_batches()
    expected, is_ordered = on_spark(script_spark, script, batches, tmp_path)
    actual = on_our_engine(script_spark, script, batches)
    assert any(expected)
    if not is_ordered:
        expected, actual = ([[sorted(rows) for rows in some] for some in each] for each in (expected, actual))
    assert expected == actual
