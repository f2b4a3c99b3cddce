"""The fixtures of this folder."""

from tests.support.formats.fixtures import *  # noqa: F403
