"""Short scripted faults for the safeguards that a random history seldom needs, or that a second safeguard hides.

Each runs in a new `World`, under its seed's schedule and thresholds. Consecutive seeds take them in turn.
"""

from tests.support.simulation.scenarios import (
    commit,
    copies,
    corrections,
    delivery,
    in_driver,
    limits,
    old_logs,
    ownership,
    past,
    recovery,
    rescale,
    restores,
    resume,
    standby,
    triggers,
)

# So many consecutive seeds run every scenario.
ROUND = 15
ALL = [
    case
    for module in (
        commit,
        ownership,
        recovery,
        copies,
        resume,
        limits,
        triggers,
        delivery,
        rescale,
        corrections,
        standby,
        past,
        old_logs,
        restores,
        in_driver,
    )
    for each in vars(module).values()
    for case in getattr(each, "cases", ())
]


def of_seed(seed):
    return ALL[seed % ROUND :: ROUND]
