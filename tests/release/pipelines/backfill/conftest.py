"""The fixtures of this folder."""

from tests.support.backfill.fixtures import *  # noqa: F403
