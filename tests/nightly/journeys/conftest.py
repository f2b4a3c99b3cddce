"""The journeys for which CI has no time."""

from tests.journeys.conftest import broker, slow_polling, user

__all__ = ["broker", "slow_polling", "user"]
