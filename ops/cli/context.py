"""Shared set-up for commands: the settings, the registry and the local stack."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from infra.stack import Stack
    from pipelines.config.settings import Settings
    from pipelines.metastore.registry import Registry

DAGSTER_MODULE = "ops.dagster.definitions"
API_COMMAND = (sys.executable, "-m", "ops.cli.main", "serve")


def settings_of_here() -> Settings:
    """The settings from the working directory and environment. Kafka defaults to the running local stack's broker."""
    from ops.machine.environment import settings_now

    return settings_now()


def configured() -> Settings:
    """The settings as configured, without defaults from the local stack."""
    from pipelines.config.settings import load_settings

    return load_settings()


@contextmanager
def registry_of(settings: Settings) -> Iterator[Registry]:
    """Open the registry, caught up with the command log.

    Creates the home directory even if the database is elsewhere.
    """
    from pipelines.config.home import in_home
    from pipelines.metastore.embedded import refresh
    from pipelines.metastore.registry import Registry

    in_home(settings.home)
    refresh(settings)
    registry = Registry(settings.metastore)
    try:
        yield registry
    finally:
        registry.close()


def has_registry(settings: Settings) -> bool:
    """Whether a registry may exist, checked without creating its database."""
    prefix = "sqlite:///"
    if settings.bootstrap_servers:
        # The command log in Kafka may hold pipelines deployed from other machines.
        return True
    return not settings.metastore.startswith(prefix) or Path(settings.metastore.removeprefix(prefix)).exists()


def stack_of(settings: Settings) -> Stack:
    """The local stack of these settings."""
    from infra.stack import Stack

    return Stack(settings.home)


def dagster_yaml() -> Path:
    """Dagster's configuration. In a checkout it links to the top-level file; a wheel holds a copy."""
    return Path(__file__).parents[1] / "dagster" / "dagster.yaml"


def stack_environment(settings: Settings) -> dict[str, str]:
    """The settings as environment variables for Dagster's processes, which run in another directory and read no
    settings file.
    """
    from infra.process import MARK
    from ops.machine.environment import driver_environment
    from statestore.server.transport import CA

    placeholder = settings.bootstrap_servers or "none:0"
    environment = driver_environment(settings.model_copy(update={"bootstrap_servers": placeholder}))
    ours = {name: value for name, value in environment.items() if name.startswith("ROLLFORWARD_") and name != MARK}
    if not settings.bootstrap_servers:
        # The stack adds its own broker's address.
        ours.pop("ROLLFORWARD_BOOTSTRAP_SERVERS")
    if CA in ours:
        ours[CA] = str(Path(ours[CA]).expanduser().absolute())
    # They need no settings file, and would break if a named one were moved.
    ours["ROLLFORWARD_CONFIG"] = os.devnull
    return ours
