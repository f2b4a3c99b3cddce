"""Short scripted faults for the safeguards that a random history seldom needs, or that a second safeguard hides.

Each runs in a new `World`, under its seed's schedule and thresholds. Consecutive seeds take them in turn.
"""

from tests.support.simulation.scenarios import (
    commit,
    corrections,
    delivery,
    ownership,
    recovery,
    rescale,
    resume,
    standby,
    triggers,
)

# So many consecutive seeds run every scenario.
ROUND = 12
ALL = [
    case
    for module in (commit, ownership, recovery, resume, triggers, delivery, rescale, corrections, standby)
    for each in vars(module).values()
    for case in getattr(each, "cases", ())
]


def of_seed(seed):
    return ALL[seed % ROUND :: ROUND]
