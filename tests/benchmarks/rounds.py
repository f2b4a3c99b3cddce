"""Runs the systems in interleaved rounds, so that changes in the machine's load affect them all.

Each round reverses the order of the previous one, because the first run after the input was produced finds the broker
in a different state than the last.
"""

from __future__ import annotations

import time
import traceback
from collections.abc import Callable, Sequence

from tests.benchmarks.systems import NotPossible, System

Figures = dict[str, float]
# By system: the results of its rounds, or a sentence that says why there are none.
Found = dict[str, list[Figures] | str]
Tell = Callable[[str], None]
FAILED = "failed: "


def interleaved(
    what: str, kinds: Sequence[type[System]], rounds: int, one: Callable[[type[System], str], Figures], tell: Tell
) -> Found:
    """Calls `one(system, run name)`. A system that is unsupported or fails gets no results and no further rounds.

    A failure, including a wrong result, does not stop the other systems. `failures` extracts it from the return value.
    """
    found: Found = {}
    for number in range(rounds):
        for kind in kinds if number % 2 == 0 else reversed(kinds):
            if isinstance(found.get(kind.name), str):
                continue
            try:
                figures = one(kind, run_name(what, kind.name, number))
            except NotPossible as reason:
                found[kind.name] = str(reason)
                tell(f"{what} {kind.name}: {reason}")
            except Exception as error:
                found[kind.name] = f"{FAILED}{str(error).splitlines()[0] if str(error) else type(error).__name__}"
                tell(f"{what} {kind.name} failed:\n{traceback.format_exc()}")
            else:
                found.setdefault(kind.name, []).append(figures)  # type: ignore[union-attr]
                shown = ", ".join(f"{name} {value:,.2f}" for name, value in figures.items())
                tell(f"{what} {kind.name} round {number + 1}: {shown}")
    return found


def run_name(what: str, system: str, number: int) -> str:
    """A name that fits topics, groups and folders, and that no other run on the broker has."""
    return f"b_{what}_{system}_{number}_{time.time_ns() // 1_000_000 % 1_000_000_000}".replace("-", "_")


def failures(found: Found) -> list[str]:
    """The systems that failed, with the reason."""
    return [f"{name} {why}" for name, why in found.items() if isinstance(why, str) and why.startswith(FAILED)]
