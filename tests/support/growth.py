"""The trend of a measure that also rises and falls in cycles, as memory does with each flush."""

import numpy as np


def gain_per_minute(samples, *, cycle_s):
    """The slope of a line through each cycle's minimum. `samples` are (seconds, value), and span two cycles or more."""
    times, values = np.array(samples, float).T
    parts = np.array_split(np.arange(len(samples)), round((times[-1] - times[0]) / cycle_s))
    assert len(parts) >= 2
    slope, _ = np.polyfit([times[part].mean() for part in parts], [values[part].min() for part in parts], 1)
    return float(slope * 60)
