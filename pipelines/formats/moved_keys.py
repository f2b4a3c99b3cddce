"""Orders the records of a table whose keys are in several partitions.

A key moves when its topic gains partitions, or when its producer changes the key's schema or the partitioner. Offsets
order a key's records within a partition, and their timestamps across partitions. Of equal timestamps, the record in the
higher partition is the later one.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

Ints = npt.NDArray[np.int64]


def written_order(keys: Ints, partitions: Ints, offsets: Ints, times: Ints) -> Ints:
    """The positions of the records, by partition and offset, except that each key's records are in the order written.

    `keys` are numbers from 0 that are equal for equal keys.
    """
    order = np.lexsort((offsets, partitions))
    places = np.argsort(keys[order], kind="stable")
    by_key = order[places]
    same_key, same_partition = np.diff(keys[by_key]) == 0, np.diff(partitions[by_key]) == 0
    if same_partition[same_key].all():
        return order
    # A record is no later than those that follow it in its key's run in one partition.
    runs = np.concatenate([[0], np.cumsum(~(same_key & same_partition))]) * len(keys)
    ranks = np.unique(times[by_key], return_inverse=True)[1]
    latest = np.minimum.accumulate((runs + ranks)[::-1])[::-1] - runs
    order[places] = by_key[np.lexsort((latest, keys[by_key]))]
    return order
