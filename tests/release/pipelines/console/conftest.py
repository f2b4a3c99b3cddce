"""The fixtures of this folder."""

from tests.support.console.fixtures import *  # noqa: F403
