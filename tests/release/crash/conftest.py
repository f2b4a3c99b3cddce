"""The fixtures of this folder."""

from tests.support.crash.fixtures import *  # noqa: F403
