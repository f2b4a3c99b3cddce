"""This machine's effective settings: the configured ones, with defaults from the local stack and the caches.

The command line, Dagster and the demo all get their settings here, so they use the same cluster.
"""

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
from ops.machine.registry import registry_of
from ops.machine.stack_settings import followed, is_in_stack, without_inherited_settings
from pipelines.config.settings import SCALED_DEFAULTS, Settings, load_settings
from pipelines.formats import schemas
from pipelines.host.child_environment import child_environment
from statestore.config import KafkaConfig
from statestore.errors import InvalidConfig

if TYPE_CHECKING:
    from pipelines.metastore.registry import PipelineDefinition

Progress = Callable[[str, str], None]


class _WithStoppedBroker(Settings, defer_build=True):
    """The settings of a data directory whose own broker has run before, and does not now."""

    def kafka_config(self) -> KafkaConfig:
        if not self.bootstrap_servers:
            hint = "start it with `rollforward up`"
            raise InvalidConfig("the local stack's Kafka broker is not running", home=self.home, hint=hint)
        return super().kafka_config()


def settings_now(**overrides: object) -> Settings:
    """The settings, with the local stack's broker and S3 server as defaults.

    Starts no process and downloads nothing.
    """
    return on_local_stack(followed(load_settings(**overrides), overrides))


def refreshed(settings: Settings) -> Settings:
    """The settings with which a lasting process begins new work: under `up` the current ones, and otherwise its own.

    Raises `InvalidConfig` if the settings file of `up` is invalid.
    """
    return settings_now() if is_in_stack() else settings


def on_local_stack(settings: Settings) -> Settings:
    """Fill unset addresses from the local stack in `settings.home`, and connect this process to the Schema Registry."""
    updates: dict[str, object] = {}
    stack = Stack(settings.home)
    if not settings.bootstrap_servers:
        updates["bootstrap_servers"] = stack.status().bootstrap_servers or ""
    if not settings.schema_registry_url:
        # Use it even while it is down, so that a pipeline waits for it.
        updates["schema_registry_url"] = stack.schema_registry.url or ""
    if not settings.alertmanager_url:
        updates["alertmanager_url"] = stack.status().alertmanager_url or ""
    urls = (settings.snapshot_url, settings.archive_url)
    if any(url.startswith("s3://") for url in urls) and not settings.s3_endpoint_url:
        updates |= _local_s3(settings, stack)
    settings = settings.model_copy(update=updates)
    if not settings.bootstrap_servers and stack.broker.address:
        settings = _WithStoppedBroker.model_construct(settings.model_fields_set, **dict(settings))
    schemas.connect(settings)
    return settings


def _local_s3(settings: Settings, stack: Stack) -> dict[str, object]:
    """The settings for the local stack's S3 server, if there is one and a configured URL names its bucket.

    They apply even while the server is down. Otherwise a process started then would use the AWS bucket of that name.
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
    """The settings with `java_home`, and with the JVM class archive if it exists. Raises `JavaMissing` if there is no
    Java, and `InvalidConfig` for an untested version of Spark.

    A missing archive is built in the background for later starts.
    """
    # Imported late, because most commands start no driver.
    from ops.machine import warm_up
    from pipelines.config.spark_version import require_tested_spark
    from pipelines.spark.class_archive import archive_exists

    require_tested_spark(is_any_allowed=settings.allow_untested_spark)
    if settings.java_home is None:
        settings = settings.model_copy(update={"java_home": find_java(cache_folder()).home})
    if warm_up.lacks_archive(settings):
        on_progress("class archive", "making it in the background; later starts will be faster")
        warm_up.in_background(settings)
    elif settings.class_archive is None and archive_exists(archive := warm_up.cached_archive(settings)):
        settings = settings.model_copy(update={"class_archive": archive})
    return settings


def script_jars(
    coordinates: Sequence[str] = (),
    repositories: Sequence[str] = (),
    excludes: Sequence[str] = (),
    folder: Path | None = None,
) -> list[Path]:
    """Spark's Kafka connector and these Maven packages, downloaded unless they are cached. Raises `InfraError`.

    `folder` is the setting `package_dir`.
    """
    java = find_java(cache_folder())
    named = packages.resolve(coordinates, java, repositories=repositories, excludes=excludes, folder=folder)
    return [*jars.resolve("connector", java), *named]


def with_jars(
    settings: Settings, row: PipelineDefinition, on_progress: Progress = lambda _step, _detail: None
) -> Settings:
    """Settings with the jars that the pipeline's driver needs, and their class archive. Only a script needs any.

    Raises `InfraError`, `NotAuthenticated`, and as `require_continuable` and `stored_code.load` do.
    """
    row.require_authenticated()
    if row.script is None:
        return settings
    # Imported late, because most commands start no driver.
    from ops.machine import warm_up
    from pipelines.scripts.deployment.spark_change import require_continuable

    require_continuable(row)
    on_progress("jars", "resolving the script's packages")
    named = script_jars(**_packages(settings, row), folder=settings.package_dir)
    if any(jar.name.startswith("delta-spark") for jar in named):
        settings = warm_up.with_delta_archive(settings, named)
    return settings.model_copy(update={"spark_jars": [*named, *settings.spark_jars]})


def _packages(settings: Settings, row: PipelineDefinition) -> dict[str, list[str]]:
    """The fields of a script's `Packages`, with the whole URLs of its repositories."""
    # Imported late, because most commands start no driver.
    from pipelines.scripts.deployment import repositories, stored_code

    assert row.script is not None
    named = dict(row.script["packages"])
    if any(map(repositories.is_label, named.get("repositories", ()))):
        with registry_of(settings, refreshes=False) as registry:
            bundle = stored_code.load(settings, registry, row.name, row.script["code"])
        named["repositories"] = repositories.urls_of(named["repositories"], bundle.repositories)
    return named


def cache_folder() -> Path:
    """Where downloads are kept, also after `down --wipe`: `$XDG_CACHE_HOME/rollforward`."""
    return default_cache()


def driver_environment(settings: Settings) -> dict[str, str]:
    """A driver process's environment, with all settings as variables.

    This is the only way that secrets are passed to it.
    """
    # Raises without a broker.
    settings.kafka_config()
    # Setting a scaled default is not the same as leaving it out, and an earlier release rejects on_error's default.
    fields = settings.model_dump(mode="json", exclude={*SCALED_DEFAULTS, "on_error"} - settings.model_fields_set)
    spelled = {
        f"ROLLFORWARD_{name.upper()}": value if isinstance(value, str) else json.dumps(value)
        for name, value in fields.items()
        if value is not None
    }
    return without_inherited_settings(interpreter_environment()) | spelled


def interpreter_environment(**added: str) -> dict[str, str]:
    """A driver process's environment apart from its settings, with the given variables added."""
    return child_environment(**added, PYTHONUNBUFFERED="1", PYSPARK_PYTHON=sys.executable)
