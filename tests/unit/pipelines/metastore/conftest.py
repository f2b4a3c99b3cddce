"""The fixtures of this folder."""

from tests.support.command_log.fixtures import *  # noqa: F403
