"""Seeds of random tests. `make test-nightly` sets ROLLFORWARD_SEED to a new number in each run."""

import os
import random


def chosen_seed(default: str = "20261121") -> int:
    """The seed from ROLLFORWARD_SEED, where `random` picks a new one. It is printed so that a failure can be replayed."""
    given = os.environ.get("ROLLFORWARD_SEED", default)
    number = random.randrange(2**32) if given == "random" else int(given)
    print(f"seed {number}; replay with ROLLFORWARD_SEED={number}")
    return number
