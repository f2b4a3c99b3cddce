"""The fixtures of this folder."""

from tests.support.delivery.fixtures import *  # noqa: F403
