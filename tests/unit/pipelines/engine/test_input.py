"""How a batch's parts are shared among workers."""

import subprocess
import sys

from pipelines.engine.batch_input import distribute_parts
from pipelines.sources.parts import KafkaPart, SourcePart
from statestore.config import KafkaConfig
from statestore.log.batch_log import Range


def test_parts_are_dealt_evenly_and_each_once() -> None:
    sizes = enumerate((1, 5, 2, 0, 9, 3, 4))
    parts = [SourcePart(0, n, KafkaPart(KafkaConfig(""), Range("t", "", n, 0, size))) for n, size in sizes]
    for hands in range(1, 9):
        assert list(range(7)) == sorted(each.partition for hand in distribute_parts(parts, hands) for each in hand)
    assert [9, 8, 7] == sorted((sum(each.size for each in hand) for hand in distribute_parts(parts, 3)), reverse=True)


def test_arrow_works_without_pandas_and_pandas_can_be_imported_all_the_same() -> None:
    program = (
        "import sys; from statestore.runtime.no_pandas import keep_pandas_out; keep_pandas_out()\n"
        "import pyarrow as pa; assert [1] == pa.array([1]).to_pylist(); assert 'pandas' not in sys.modules\n"
        "import pandas; print(pandas.DataFrame({'a': [1]}).shape)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=120)
    assert "(1, 1)\n" == done.stdout
