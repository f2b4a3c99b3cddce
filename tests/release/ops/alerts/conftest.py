"""The fixtures of this folder."""

from tests.support.alerts.fixtures import *  # noqa: F403
