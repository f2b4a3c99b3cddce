"""The settings that commands work with."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pipelines.config.settings import Settings


def settings_of_here() -> Settings:
    """The settings from the working directory and environment. Kafka defaults to the running local stack's broker."""
    from ops.machine.environment import settings_now

    return settings_now()


def configured() -> Settings:
    """The settings as configured, without defaults from the local stack."""
    from pipelines.config.settings import load_settings

    return load_settings()
