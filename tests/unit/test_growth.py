"""The soak test's measure tells steady growth from a saw-tooth."""

import pytest

from tests.support.growth import gain_per_minute


@pytest.mark.parametrize("phase_s", [0, 50, 110])
@pytest.mark.parametrize("gain", [0, 0.6, 2])
def test_a_saw_tooth_neither_counts_as_growth_nor_hides_it(gain, phase_s):
    samples = [(second, 300 + gain * second / 60 + (second + phase_s) % 120 / 4) for second in range(1800, 3600, 10)]
    assert pytest.approx(gain, abs=0.02) == gain_per_minute(samples, cycle_s=120)
