"""The settings of this machine: what is configured, completed with what the local stack and the caches give.

Every entry point of ops (command line, Dagster, demo) takes its settings from here, so all see the same world.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from infra import jars, packages
from infra.jars import default_cache
from infra.java import find_java
from infra.s3 import BUCKET
from infra.stack import Stack
from pipelines.child_environment import child_environment
from pipelines.formats import schemas
from pipelines.settings import Settings, load_settings
from statestore.errors import InvalidConfig

if TYPE_CHECKING:
    from pipelines.registry import PipelineDefinition

Progress = Callable[[str, str], None]


def settings_now(**overrides: object) -> Settings:
    """Settings with the running local stack's broker, and its S3 server, where none is configured. Starts and resolves nothing."""
    return on_local_stack(load_settings(**overrides))


def on_local_stack(settings: Settings) -> Settings:
    """These settings, with what the local stack of their home gives. This process uses their Schema Registry."""
    updates: dict[str, object] = {}
    stack = Stack(settings.home)
    if not settings.bootstrap_servers:
        updates["bootstrap_servers"] = stack.status().bootstrap_servers or ""
    if not settings.schema_registry_url:
        # Also while it is down: a pipeline then waits for it.
        updates["schema_registry_url"] = stack.schema_registry.url or ""
    if not settings.alertmanager_url:
        updates["alertmanager_url"] = stack.status().alertmanager_url or ""
    urls = (settings.snapshot_url, settings.archive_url)
    if any(url.startswith("s3://") for url in urls) and not settings.s3_endpoint_url:
        updates |= _local_s3(settings, stack)
    settings = settings.model_copy(update=updates)
    schemas.connect(settings)
    return settings


def _local_s3(settings: Settings, stack: Stack) -> dict[str, object]:
    """The local stack's S3 server, if there is one and it holds the bucket that is asked for.

    Whether it runs just now is not asked: a process that starts meanwhile would take Amazon's bucket of that name.
    """
    endpoint = stack.s3.endpoint
    urls = (settings.snapshot_url, settings.archive_url)
    if endpoint is None or not any(url.removeprefix("s3://").partition("/")[0] == BUCKET for url in urls):
        return {}
    updates: dict[str, object] = {"s3_endpoint_url": endpoint, "s3_addressing": "path"}
    if not settings.s3_credentials_file:
        updates["s3_credentials_file"] = str(stack.s3.credentials_file)
    if not settings.s3_region:
        updates["s3_region"] = "us-east-1"
    return updates


def with_spark(settings: Settings, on_progress: Progress = lambda _step, _detail: None) -> Settings:
    """Settings with a Java, and with its class archive if there is one. Raises `JavaMissing` without a Java.

    A missing archive is made in the background for later starts.
    """
    # Most commands start no driver.
    from ops import warm_up
    from pipelines.spark.class_archive import is_made

    if settings.java_home is None:
        settings = settings.model_copy(update={"java_home": find_java(cache_folder()).home})
    if warm_up.lacks_archive(settings):
        on_progress("class archive", "making it in the background; later starts will be faster")
        warm_up.in_background(settings)
    elif settings.class_archive is None and is_made(archive := warm_up.cached_archive(settings)):
        settings = settings.model_copy(update={"class_archive": archive})
    return settings


def script_jars(
    coordinates: Sequence[str] = (), repositories: Sequence[str] = (), excludes: Sequence[str] = ()
) -> list[Path]:
    """Spark's Kafka connector and these Maven packages, downloaded unless they are cached. Raises `InfraError`."""
    java = find_java(cache_folder())
    named = packages.resolve(coordinates, java, repositories=repositories, excludes=excludes)
    return [*jars.resolve("connector", java), *named]


def with_jars(
    settings: Settings, row: PipelineDefinition, on_progress: Progress = lambda _step, _detail: None
) -> Settings:
    """Settings with the jars that the pipeline's driver needs. Only a script needs any. Raises `InfraError`."""
    if row.script is None:
        return settings
    on_progress("jars", "resolving the script's packages")
    return settings.model_copy(update={"spark_jars": [*script_jars(**row.script["packages"]), *settings.spark_jars]})


def cache_folder() -> Path:
    """Where downloads are kept, also after `down --wipe`: `$XDG_CACHE_HOME/rollforward`."""
    return default_cache()


def driver_environment(settings: Settings) -> dict[str, str]:
    """The environment of a driver process: ours, with the settings spelled out. Secrets travel here and nowhere else."""
    if not settings.bootstrap_servers:
        raise InvalidConfig("no Kafka is configured", hint="run `rollforward up`, or set bootstrap_servers")
    fields = {name: value for name, value in settings.model_dump(mode="json").items() if value is not None}
    spelled = {
        f"ROLLFORWARD_{name.upper()}": value if isinstance(value, str) else json.dumps(value)
        for name, value in fields.items()
    }
    return child_environment(**spelled, PYTHONUNBUFFERED="1", PYSPARK_PYTHON=sys.executable)
