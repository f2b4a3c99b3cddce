"""Configuration: `rollforward.toml`, overridden by `ROLLFORWARD_…` variables, read once and passed down.

Settings may hold secrets. They stay in memory and in the environment of our own processes, and never go into files, logs
or metadata. An error about a setting names it and says what was expected; it never repeats the value.
"""

import math
import os
import re
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Annotated, Any, Final, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, ValidationInfo, field_validator
from pydantic_settings import BaseSettings, InitSettingsSource, PydanticBaseSettingsSource, SettingsConfigDict

from pipelines.config import urls
from pipelines.config.settings_file import CONFIG_VARIABLE, FILE, config_name, explain, read_config
from statestore.config import KafkaConfig, ObjectsConfig, RocksConfig, SnapshotConfig, UncommittedConfig
from statestore.errors import InvalidConfig

__all__ = ["AT_ONCE", "FILE", "OFF", "AlertRoute", "Settings", "load_settings"]
OFF = "off"
AT_ONCE: Final = "at-once"
# Matches the part of a SQLite URL before a relative file path. In-memory databases do not match.
_RELATIVE_SQLITE = re.compile(r"^sqlite(\+\w+)?:///(?!/|:memory:|file:|\?|$)")
# The settings that may hold a login. Any other is printed freely, so it must not.
_SECRET = frozenset(
    ("kafka", "spark_conf", "sinks", "metastore_url", "otlp_endpoint", "alertmanager_url", "alert_webhook_url")
) | {"schema_registry_url", "schema_registry", "variables_key"}
# The owners that Dagster accepts.
_OWNER = re.compile(r"team:.+|[A-Za-z0-9._%+-]+@[A-Za-z0-9.-]+\.[A-Za-z]{2,7}")
_JVM_SIZE = re.compile(r"\d{1,18}([kmgtp]b?|b)?", re.IGNORECASE)
TASKS_MAX = 1024
# These limits grow with Spark's cores unless they are set.
SCALED_DEFAULTS = ("max_records_per_batch", "max_bytes_per_batch")
_INT_MAX = 2**63 - 1
_KEY_LENGTH_MIN = 32
# Longer waits overflow the system's timers.
_WAIT_S_MAX = 1e9
# The least transaction.timeout.ms that librdkafka accepts.
_TRANSACTION_MS_MIN = 1_000
# What relative paths are resolved against. The default stands for the working directory.
_directory = ContextVar("directory", default=Path())


def check_owner(owner: str) -> str:
    """The owner, if Dagster accepts it. Raises ValueError."""
    if _OWNER.fullmatch(owner) is None:
        raise ValueError("expected team:NAME or an e-mail address")
    return owner


def _jvm_size(size: str) -> str:
    if _JVM_SIZE.fullmatch(size.strip()) is None:
        raise ValueError("expected a size such as 512m or 2g")
    return size


def _long_key(key: str) -> str:
    if 0 < len(key) < _KEY_LENGTH_MIN:
        raise ValueError(f"expected at least {_KEY_LENGTH_MIN} characters, as from `openssl rand -hex 32`")
    return key


def _strings(value: object) -> Iterator[str]:
    if isinstance(value, str | Path):
        yield str(value)
    elif isinstance(value, list | dict):
        for part in [*value, *value.values()] if isinstance(value, dict) else value:
            yield from _strings(part)


def _property_text(value: object) -> object:
    """A number or boolean as text, for a library's property. Helm writes the integer 4 as 4.0."""
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return str(value).lower() if isinstance(value, int | float) else value


def _absolute(path: Path) -> Path:
    try:
        return (_directory.get() / path.expanduser()).absolute()
    except RuntimeError:
        raise ValueError("the home directory of the user after ~ is unknown") from None


_Positive = Annotated[int, Field(ge=1, le=_INT_MAX)]
_Count = Annotated[int, Field(ge=0, le=_INT_MAX)]
PROGRESS_TIMEOUT_S = 300.0
_Wait = Annotated[float, Field(gt=0, le=_WAIT_S_MAX)]
_Properties = dict[str, Annotated[str, BeforeValidator(_property_text)]]
_HttpUrl = Annotated[str, AfterValidator(urls.check_http)]
_StorageUrl = Annotated[str, AfterValidator(urls.check_object_storage)]


class AlertRoute(BaseModel):
    """Alerts whose labels equal `match` start `job`. `pipeline` is a template that is filled with the alert's labels."""

    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)

    match: dict[str, str]
    job: Literal["recover_pipeline", "launch_pipeline", "snapshot_pipelines", "collect_snapshots", "none"]
    pipeline: str = "{pipeline}"
    restart: bool = False


class Settings(BaseSettings):
    """Every setting. Relative paths are resolved against the working directory."""

    # Hide inputs, because an invalid value may be a misplaced secret.
    model_config = SettingsConfigDict(
        env_prefix="ROLLFORWARD_", env_nested_delimiter="__", extra="forbid", hide_input_in_errors=True
    )

    home: Path = Field(
        Path(".rollforward"),
        description="Data directory: local stores, logs, the metastore database and the local stack's data.",
    )
    bootstrap_servers: Annotated[str, AfterValidator(urls.check_brokers)] = Field(
        "", description="Kafka brokers as `host:port[,host:port]`. Default: the local stack's broker."
    )
    kafka: _Properties = Field(
        {},
        repr=False,
        description="librdkafka settings for every Kafka client, such as `security.protocol` and `sasl.password`.",
    )
    sinks: dict[
        Annotated[str, Field(pattern=r"^[a-z0-9_]{1,100}$")], Annotated[str, AfterValidator(urls.check_sink)]
    ] = Field(
        {},
        repr=False,
        description="External sinks that SQL pipelines name with `SINK`. Each is `postgresql://user:password@host/database`, "
        "or `delta+` or `parquet+` followed by `file:///folder` or `s3://bucket/prefix`.",
    )
    schema_registry_url: _HttpUrl = Field(
        "",
        repr=False,
        description="The Schema Registry of the AVRO, PROTOBUF and JSON_SR formats. Default: the local stack's, if it "
        "has one.",
    )
    schema_registry: _Properties = Field(
        {},
        repr=False,
        description="Settings of confluent-kafka's Schema Registry client, such as `basic.auth.user.info` and "
        "`ssl.ca.location`.",
    )
    state_dir: Path | None = Field(None, description="Directory of the local stores. Default: `<home>/state`.")
    service: Annotated[str, Field(pattern=r"^[a-z0-9_]{1,100}$")] = Field(
        "default",
        description="Name of this installation. It names the metastore's command topic and transactional id, so "
        "installations that share a Kafka cluster need different names.",
    )
    metastore_url: str = Field(
        "",
        repr=False,
        description="SQLAlchemy URL of the metastore database, SQLite or PostgreSQL. Percent-encode special characters "
        "in the password. Default: a SQLite file in `<home>`.",
    )
    agent: Annotated[str, Field(pattern=r"^[a-z0-9_-]{0,100}$")] = Field(
        "",
        description="Name of the `rollforward agent`, or the group of agents, that starts the drivers. It is reached "
        "through `metastore_url`. Default: the command or Dagster run starts a driver on its own machine.",
    )
    agent_timeout_s: Annotated[float, Field(ge=4, le=3600)] = Field(
        8.0,
        description="Another agent takes over a pipeline whose agent and driver have both been silent for this long. Use "
        "the same value for all agents.",
    )
    agent_memory_limit_bytes: Annotated[int, Field(ge=1024**2, le=2**62)] | None = Field(
        None,
        description="The memory limit of the agent's container, if its cgroup does not show it, as in an ECS task on "
        "cgroup v2.",
    )
    agent_maintenance: bool = Field(
        True,
        description="Whether agents collect snapshots, archive topics, and back up and checkpoint the metastore.",
    )
    log_bytes_max: _Count = Field(
        64 * 1024**2,
        description="An agent rotates a pipeline's log file at this size, and keeps three old files. 0 is off.",
    )
    project_dir: Path | None = Field(
        None, description="Folder with a `pipelines.toml`, for `rollforward apply` and the Dagster job `apply_project`."
    )
    spark_master: str = Field(
        "local[2]", description="Spark master URL. With `local[n]`, keep n at or below the number of cores."
    )
    spark_conf: _Properties = Field(
        {},
        repr=False,
        description="Spark properties that override Rollforward's. Do not change adaptive execution, ANSI mode, the "
        "session time zone or the number of task failures.",
    )
    allow_unencrypted_spark: bool = Field(
        False,
        description="Accept deploys that send the passwords and keys in `kafka` across a Spark cluster that does not "
        "encrypt its traffic.",
    )
    spark_tuning: bool = Field(
        True,
        description="Whether a script's new state partitions on Spark, and Delta's snapshot partitions, are sized to "
        "Spark's cores, and an idle query on Spark polls less often. A value that you have set always stays.",
    )
    spark_driver_host: str = Field(
        "127.0.0.1", description="Address at which the workers of a Spark cluster reach the driver."
    )
    spark_driver_memory: Annotated[str, AfterValidator(_jvm_size)] = Field(
        "1g", description="Heap size of the driver's JVM."
    )
    spark_jars: list[Path] = Field(
        [], description="Jars for every PySpark script, in addition to the Kafka connector and the script's packages."
    )
    package_dir: Path | None = Field(
        None, description="Directory for the Maven packages that scripts name. Default: the user's cache."
    )
    checkpoint_url: str = Field(
        "",
        description="Where a script's queries that run on Spark keep their checkpoints, unless the script names a "
        "location: a path or Hadoop URL that every machine can reach. Default: `<home>/checkpoints`.",
    )
    preview_scratch_bytes: Annotated[int, Field(ge=1, le=_INT_MAX)] = Field(
        10 * 1024**3, description="Disk space below `<home>/preview` that one `deploy --preview` may use."
    )
    shared_dirs: list[Annotated[Path, AfterValidator(_absolute)]] = Field(
        [],
        description="Folders that every driver and Spark executor mounts under the same path. On a Spark cluster, a "
        "script may write to no other local path, except below `checkpoint_url`.",
    )
    variables_key: Annotated[str, AfterValidator(_long_key)] = Field(
        "",
        repr=False,
        description="A random secret of at least 32 characters. With it, a deploy stores a script's variables encrypted "
        "under `snapshot_url`, where drivers on other machines find them. It also encrypts scripts' code and launch lines.",
    )
    kafka_aliases: list[Annotated[str, AfterValidator(urls.check_brokers)]] = Field(
        [], description="Other `host:port` addresses under which scripts name the cluster of `bootstrap_servers`."
    )
    java_home: Path | None = Field(
        None, description="Directory of Java 17 or newer. Default: an installed Java, or else the bundled one."
    )
    class_archive: Path | None = Field(
        None, description="Class data sharing archive that speeds up JVM start. Default: created once and cached."
    )
    store_servers: Annotated[int, Field(ge=1, le=64)] = Field(
        2, description="Number of store server processes that each driver starts. Use one per core."
    )
    tasks_in_driver: bool = Field(
        True,
        description="Whether the driver keeps a query's tasks in its own process while their batches are light, which "
        "saves CPU time. If not, they are always on store servers, and each has its own transactions.",
    )
    store_server_addresses: list[Annotated[str, AfterValidator(urls.check_store_server)]] = Field(
        [],
        description="A pool of store servers that all pipelines share, each as `tls://host:port`. Default: each driver "
        "starts its own.",
    )
    store_server_timeout_s: _Wait = Field(
        5.0,
        description="A server of the pool that shows no sign of life for this long loses its tasks to the others. One "
        "that is only busy has `answer_timeout_s`.",
    )
    store_server_rejoin_s: Annotated[float, Field(ge=0)] = Field(
        30.0, description="Running tasks are rebalanced once no server has joined or left the pool for this long."
    )
    standby_replicas: Annotated[int, Field(ge=0, le=8)] = Field(
        0,
        description="Number of other hosts of the pool that keep a copy of each task's store, to take over without a "
        "restore. Needs `store_server_addresses`.",
    )
    store_server_memory_bytes: Annotated[int, Field(ge=1024**2, le=_INT_MAX)] | None = Field(
        None,
        description="Memory budget of a store server for the caches and buffers of all its tasks. Default: 2 GiB for "
        "a server of the pool, and none for a driver's own.",
    )
    store_cache_disk_bytes: Annotated[int, Field(ge=0, le=_INT_MAX)] = Field(
        1024**3,
        description="Disk space for each task's file cache, which speeds up reads of a large state. 0 is off.",
    )
    tasks: Annotated[int, Field(ge=1, le=TASKS_MAX)] = Field(
        4,
        description="Number of tasks (state partitions) of a newly deployed query. `rollforward rescale` changes it later.",
    )
    replication_factor: Annotated[int, Field(ge=-1, le=32_767)] = Field(
        -1,
        description="Replication factor of the topics that Rollforward creates. -1 gives three replicas or one per "
        "broker, and two in sync when there are three. Higher defaults of the brokers stay.",
    )
    batch_interval_s: _Wait | None = Field(
        None,
        description="Minimum time between the starts of two batches of a query that has caught up. Default: 0.1, or 0.5 "
        "for a query that writes to an external sink or has a script's watermark. It grows to 0.75 if many partitions have input.",
    )
    cpu_budget_cores: Annotated[float, Field(ge=0, allow_inf_nan=False)] | None = Field(
        None,
        description="Cores that the light batches of one machine's pipelines may use together. 0 is off. Default: half "
        "of the machine or container.",
    )
    max_records_per_batch: _Positive = Field(
        4_000_000, description="Maximum number of input records in a batch. The default grows on 16 or more cores."
    )
    max_bytes_per_batch: _Positive = Field(
        512 * 1024 * 1024,
        description="Maximum size of a batch's record values. The size is estimated from the previous batch, or from "
        "a sample for the first. The default grows on 16 or more cores.",
    )
    spark_start: Literal["at-once", "when-needed"] = Field(
        "when-needed", description="Whether Spark starts with the driver, or when a batch first needs it."
    )
    allow_untested_spark: bool = Field(
        False, description="Run on a version of Spark that is not tested. It may fail, or give wrong results."
    )
    script_arrow: bool = Field(
        True,
        description="Whether a script's supported steps run in Arrow instead of in Spark's JVM. Results are the "
        "same, except that the last digits of a sum of doubles can differ, and that Spark may fail on an expression "
        "that a condition guards.",
    )
    script_on_late: Literal["dead-letter", "drop"] = Field(
        "dead-letter",
        description="Whether the rows that a script's watermark drops are kept as dead letters, or only counted. "
        "Results are the same either way.",
    )
    small_batch_records: _Count = Field(
        200_000,
        description="The driver computes a batch of up to this many records itself, without a Spark job, if the query "
        "allows it. 0 sends every batch to Spark.",
    )
    small_batch_bytes: _Positive = Field(
        64 * 1024 * 1024,
        description="Maximum size of the record values of a batch that the driver computes itself. It holds them all "
        "in memory.",
    )
    small_batch_tasks: _Positive = Field(
        32, description="A batch that may have work for more tasks than this goes to Spark, once Spark has started."
    )
    target_batch_s: Annotated[float, Field(gt=0)] = Field(
        1.0, description="Batches are sized to take about this long while the backlog is short."
    )
    catch_up_batch_s: Annotated[float, Field(ge=0)] = Field(
        10.0,
        description="Behind a backlog, a batch may take a tenth of the time that the backlog needs, up to this many "
        "seconds. Longer batches have higher throughput. 0 always uses `target_batch_s`.",
    )
    max_input_idle_s: Annotated[float, Field(ge=0)] = Field(
        0.0,
        description="A join waits for an input whose event time is behind the others' until that input has had no new "
        "record for this long. With 0 it aligns the records that exist and never waits.",
    )
    max_partition_idle_s: Annotated[float, Field(ge=0)] = Field(
        30.0,
        description="A SQL window or join of streams does not close while a source partition is still behind it in event "
        "time. A partition that has held records back this long without advancing is idle, and is not waited for until "
        "it advances. 0 never waits.",
    )
    upstream_wait_s: Annotated[float, Field(ge=0, le=86_400)] = Field(
        60,
        description="How long `run --until-end` waits for a query of another pipeline that has unread input and is not "
        "running, before it exits with an error. Other runs wait without limit.",
    )
    batch_attempts: _Positive = Field(5, description="Attempts at one batch before the driver exits with an error.")
    on_error: Literal["auto", "dead-letter", "stop"] = Field(
        "auto",
        description="What happens when an expression fails on a record. `dead-letter` sends the record to the "
        "dead-letter topic, and `stop` fails the pipeline. `auto` is like `dead-letter`, but retries the batch if the "
        "code calls a service and has not raised `BadRecord`. A query's WITH clause overrides this, and so does "
        "`deploy --on-error`. A script follows this setting only if it is set; otherwise only `BadRecord` makes a dead "
        "letter, and any other error stops the query.",
    )
    poisoned_records_max: _Positive = Field(
        100, description="Maximum number of poison records in one batch. The batch ends after the last of them."
    )
    similar_failures_max: _Positive = Field(
        3,
        description="If user code raises one class of exception on more rows than this within a minute, an outage is "
        "suspected, and the batch may be retried instead of making dead letters.",
    )
    answer_timeout_s: _Wait = Field(
        20.0,
        description="A store server or JVM that does not respond for this long, or a Spark worker that is suspended "
        "for this long, is killed and replaced.",
    )
    progress_timeout_s: Annotated[float, Field(ge=0)] = Field(
        PROGRESS_TIMEOUT_S,
        description="A driver is replaced when a batch shows no sign of progress for this long, or for longer if earlier "
        "batches needed that. The time doubles whenever the same batch is cut off. 0 replaces none.",
    )
    restart_attempts_max: _Count = Field(
        0,
        description="A pipeline stays down after this many restarts in a row without lasting progress, whatever the "
        "error. 0 is no limit.",
    )
    accept_loss: bool = Field(
        False,
        description="Continue when source records were deleted before they were read, or truncated away after it.",
    )
    transactions: bool = Field(
        True, description="Commit with Kafka transactions. `false` gives up exactly-once and is only for benchmarks."
    )
    exactly_once_writes: bool = Field(
        True,
        description="Make each JDBC, Delta, Iceberg, Kafka and file append inside `foreachBatch` take effect once. "
        "`false` leaves these writes to Spark, so a replayed batch repeats them.",
    )
    sink_wait_s: Annotated[float, Field(ge=0, le=86_400)] = Field(
        300,
        description="How long `run --until-end` retries the sink of a SQL pipeline before it exits with an error. "
        "Other runs retry without limit.",
    )
    request_timeout_s: Annotated[float, Field(gt=0, le=3600)] = Field(
        60.0, description="Timeout of one Kafka request, retries included."
    )
    transaction_timeout_s: Annotated[float, Field(gt=0, le=86_400)] | None = Field(
        None,
        description="The broker aborts a task's transaction after this time. A batch that would need more than half of "
        "it is shortened, or else gets a longer timeout. Default: the value of `request_timeout_s`.",
    )
    store_mechanism: Literal["auto", "indexed_batch", "secondary_store"] = Field(
        "auto",
        description="Where a store keeps a batch's uncommitted writes, unless it chooses for itself: `indexed_batch` in "
        "memory, `secondary_store` in a temporary RocksDB, `auto` in memory until they exceed `uncommitted_bytes_max`.",
    )
    uncommitted_bytes_max: Annotated[int, Field(ge=64 * 1024, le=1024**3)] = Field(
        UncommittedConfig.bytes_max,
        description="Memory budget of one task, in bytes. Staged rows and uncommitted writes each spill to disk at this "
        "size, and no more than this is queued for Kafka.",
    )

    metrics: bool = Field(True, description="Each driver serves Prometheus metrics on the loopback interface.")
    spark_ui: bool = Field(
        False, description="Serve the Spark UI on `spark_driver_host`. `rollforward status` and Dagster link to it."
    )
    metrics_port: Annotated[int, Field(ge=0, le=65535)] = Field(
        0, description="Port of a driver's metrics endpoint. 0 picks a free port."
    )
    otlp_endpoint: _HttpUrl = Field(
        "",
        repr=False,
        description="Where to send an OpenTelemetry trace of each batch, such as `http://host:4318/v1/traces`. "
        "Default: no traces.",
    )
    observe_every_s: Annotated[float, Field(ge=0)] = Field(
        30.0,
        description="Dagster records one batch of each query per this interval, which limits the growth of its event "
        "log. 0 records every batch.",
    )
    owners: list[Annotated[str, AfterValidator(check_owner)]] = Field(
        [], description="Owners of the Dagster assets, each `team:NAME` or an e-mail address."
    )
    alertmanager_url: _HttpUrl = Field(
        "",
        repr=False,
        description="The Alertmanager that Dagster polls for alerts. It may contain `user:password@`. Default: the "
        "local stack's, if it is running.",
    )
    alert_routes: list[AlertRoute] = Field(
        [], description="Rules for which alert starts which Dagster job. They replace the built-in rules."
    )
    alert_match: dict[str, str] = Field(
        {}, description="Labels that an alert must have to count as this installation's, in a shared Alertmanager."
    )
    alert_webhook_url: _HttpUrl = Field(
        "",
        repr=False,
        description="A webhook to which the local stack's Alertmanager also posts alerts: the `/alerts` endpoint of "
        "`rollforward serve`.",
    )
    check_lag_records_max: _Count = Field(
        1_000_000, description="The Dagster check `lag` fails when more records than this are waiting."
    )
    check_output_age_s_max: Annotated[float, Field(gt=0)] = Field(
        300.0,
        description="A query and those downstream of it are behind once its input has waited for this long, beyond "
        "its trigger interval. The Dagster check `fresh` then fails.",
    )
    check_snapshot_age_s_max: Annotated[float, Field(gt=0)] = Field(
        3600.0,
        description="The Dagster check `snapshot_age` fails when a committed batch has been in no snapshot for longer "
        "than this.",
    )
    check_dead_letters_max: _Count = Field(
        0,
        description="With more dead letters than this in the last 24 hours, the status warns, and the Dagster checks "
        "`dead_letters` and `none_recent` fail. Letters that were replayed or backfilled do not count.",
    )
    snapshot_url: _StorageUrl = Field(
        "",
        description="Where snapshots are stored: `s3://bucket/prefix`, a `gs://`, `az://` or `abfss://` URL, "
        "`file:///folder` or `off`. Default: `<home>/snapshots`.",
    )
    recovery_time_s: Annotated[float, Field(ge=0, allow_inf_nan=False)] = Field(
        30.0,
        description="The wanted time to restore a pipeline's stores after a lost disk. Snapshots are taken to meet it, "
        "and a check fails if the estimate exceeds it. 0 is off.",
    )
    snapshot_interval_s: Annotated[float, Field(ge=0)] = Field(
        600.0, description="Time between restore points of a query that has new batches. 0 turns timed snapshots off."
    )
    snapshot_changelog_records: _Count = Field(
        5_000_000, description="Also take a snapshot when a task's changelog has grown by this many records. 0 is off."
    )
    snapshot_on_stop: bool = Field(True, description="Take snapshots and a restore point before a planned stop.")
    snapshot_keep: _Positive = Field(
        3, description="Garbage collection always keeps this many of each task's newest snapshots."
    )
    snapshot_retention_s: Annotated[float, Field(ge=0)] = Field(
        604_800.0,
        description="Garbage collection also keeps every snapshot younger than this, "
        "except those taken only for `recovery_time_s`.",
    )
    snapshot_stored_bytes_max: _Count = Field(
        0,
        description="Garbage collection thins a pipeline's restore points to one per hour, and then deletes the oldest, "
        "despite `snapshot_retention_s`, until the snapshots fit this size. 0 is unlimited.",
    )
    snapshot_spark_state_copies: _Count = Field(
        10,
        description="The restore points of a query with state on Spark are thinned to fit this many times the largest of "
        "them, which counts as at least 100 MB. With 0, such a query gets no restore points.",
    )
    snapshot_minimum_age_s: Annotated[float, Field(gt=0)] = Field(
        86_400.0,
        description="Garbage collection keeps unreferenced files younger than this, "
        "unless it deletes their snapshot early.",
    )
    snapshot_pin_life_s: Annotated[float, Field(gt=0)] = Field(
        21_600.0,
        description="Time limit for taking or restoring one snapshot. At most half of `snapshot_minimum_age_s`.",
    )
    snapshot_bandwidth_bytes_per_s: _Count = Field(
        0, description="Bandwidth limit for the snapshot transfers of one store server. 0 is unlimited."
    )
    snapshot_parallel: Annotated[int, Field(ge=1, le=64)] = Field(
        4, description="Number of files that are transferred concurrently."
    )
    archive_url: _StorageUrl = Field(
        OFF,
        description="Where source topics are archived as Parquet: `s3://bucket/prefix`, a `gs://`, `az://` or "
        "`abfss://` URL, `file:///folder` or `off`.",
    )
    archive_file_records: _Positive = Field(
        200_000, description="Maximum number of records in an archive file. A file also ends at 128 MiB of values."
    )
    s3_endpoint_url: Annotated[str, AfterValidator(urls.check_s3_endpoint)] = Field(
        "",
        description="URL of an S3-compatible server. Default: the local stack's server for its bucket `rollforward`, "
        "otherwise Amazon S3.",
    )
    s3_region: Annotated[str, Field(pattern=r"^[a-zA-Z0-9-]{0,63}$")] = Field(
        "", description="S3 region. Default: the one that boto3 finds."
    )
    s3_addressing: Literal["auto", "path", "virtual"] = Field(
        "auto", description="Whether the bucket name goes in the URL's path or in its host name."
    )
    s3_encryption: Literal["", "AES256", "aws:kms"] = Field(
        "", description="Server-side encryption. Default: the bucket's own setting."
    )
    s3_kms_key_id: str = Field("", description="KMS key for `aws:kms` encryption.")
    s3_credentials_file: str = Field("", description="AWS credentials file. Default: boto3's credential chain.")

    @field_validator("*", mode="before")
    @classmethod
    def _safe_text(cls, value: Any, info: ValidationInfo) -> Any:
        for text in _strings(value):
            if "\0" in text:
                # Settings reach other processes in environment variables, which end at a NUL.
                raise ValueError("must not contain a NUL character")
            if info.field_name not in _SECRET and urls.has_login(text):
                raise ValueError("must not contain a user name and password")
        return value

    # Paths must be absolute, because settings are passed to processes with other working directories.

    @field_validator("home", "state_dir", "project_dir", "package_dir", "java_home", "class_archive", mode="after")
    @classmethod
    def _absolute_path(cls, path: Path | None) -> Path | None:
        return None if path is None else _absolute(path)

    @field_validator("s3_credentials_file", mode="after")
    @classmethod
    def _absolute_file(cls, path: str) -> str:
        return path and str(_absolute(Path(path)))

    @field_validator("metastore_url", mode="after")
    @classmethod
    def _absolute_database(cls, url: str) -> str:
        return _RELATIVE_SQLITE.sub(lambda found: f"{found[0]}{_absolute(Path())}/", url)

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        return init_settings, env_settings, InitSettingsSource(settings_cls, read_config(config_name()))

    @property
    def states(self) -> Path:
        """Folder of the local stores."""
        return self.state_dir or self.home / "state"

    @property
    def metastore(self) -> str:
        """The SQLAlchemy URL of the database with the metastore's projection and the drivers' reports."""
        return self.metastore_url or f"sqlite:///{self.home / 'metastore.db'}"

    def snapshot_config(self) -> SnapshotConfig | None:
        """The snapshot storage and schedule; None if snapshots are turned off."""
        if self.snapshot_url == OFF:
            return None
        if self.snapshot_pin_life_s > self.snapshot_minimum_age_s / 2:
            raise InvalidConfig(
                "invalid configuration: snapshot_pin_life_s must not exceed half of snapshot_minimum_age_s",
                hint=f"correct {FILE} or the environment",
            )
        return SnapshotConfig(
            self._objects(self.snapshot_url or (self.home / "snapshots").as_uri()),
            interval_s=self.snapshot_interval_s,
            changelog_records=self.snapshot_changelog_records,
            keep=self.snapshot_keep,
            retention_s=self.snapshot_retention_s,
            minimum_age_s=self.snapshot_minimum_age_s,
            pin_life_s=self.snapshot_pin_life_s,
            recovery_time_s=self.recovery_time_s,
            stored_bytes_max=self.snapshot_stored_bytes_max,
            spark_state_copies=self.snapshot_spark_state_copies,
        )

    def archive_config(self) -> ObjectsConfig | None:
        """The storage of the source topics' archive; None if archiving is turned off."""
        return None if self.archive_url == OFF else self._objects(self.archive_url)

    def folder_config(self, url: str, name: str) -> ObjectsConfig:
        """The folder `name` below a file or S3 URL. Raises `InvalidConfig` for a name that could leave it."""
        if not re.fullmatch(r"[A-Za-z0-9][\w.=-]*(/[A-Za-z0-9][\w.=-]*)*", name, re.ASCII):
            hint = "use letters, digits and _ . = - with / between folders, and start each with a letter or digit"
            raise InvalidConfig("invalid folder name", name=name, hint=hint)
        return self._objects(f"{url.rstrip('/')}/{name}")

    def _objects(self, url: str) -> ObjectsConfig:
        return ObjectsConfig(
            url=url,
            endpoint_url=self.s3_endpoint_url,
            region=self.s3_region,
            addressing=self.s3_addressing,
            encryption=self.s3_encryption,
            kms_key_id=self.s3_kms_key_id,
            credentials_file=self.s3_credentials_file,
            parallel=self.snapshot_parallel,
            bandwidth_bytes_per_s=self.snapshot_bandwidth_bytes_per_s,
        )

    def rocks_config(self) -> RocksConfig:
        """The RocksDB and cache settings of a store server's tasks."""
        return RocksConfig(file_cache_bytes=self.store_cache_disk_bytes)

    def uncommitted_config(self) -> UncommittedConfig:
        """The settings for buffering a task's uncommitted state writes: in memory or on disk, and the memory limit."""
        return UncommittedConfig(self.store_mechanism, self.uncommitted_bytes_max)

    @property
    def transaction_timeout_ms(self) -> int:
        """The transaction timeout that Kafka is asked for."""
        return max(_TRANSACTION_MS_MIN, math.ceil((self.transaction_timeout_s or self.request_timeout_s) * 1000))

    def is_service_kafka(self, servers: str) -> bool:
        """Whether a list of bootstrap servers names the service's cluster."""
        return urls.share_a_broker(servers, [self.bootstrap_servers, *self.kafka_aliases])

    def kafka_config(self) -> KafkaConfig:
        """The configuration of Rollforward's own Kafka clients. Raises `InvalidConfig` if no broker is set."""
        if not self.bootstrap_servers:
            raise InvalidConfig(
                "no Kafka is configured",
                hint="start the local stack with `rollforward up`, or set bootstrap_servers in rollforward.toml",
            )
        return KafkaConfig(
            self.bootstrap_servers,
            dict(self.kafka),
            transaction_timeout_ms=self.transaction_timeout_ms,
            request_timeout_s=self.request_timeout_s,
        )


def load_settings(**overrides: object) -> Settings:
    """Settings from the file and the environment. Raises `InvalidConfig`, which names every wrong setting."""
    named = os.environ.get(CONFIG_VARIABLE)
    if named and not os.path.exists(named):
        # Falling back to the defaults could connect to another installation.
        raise InvalidConfig("configuration file does not exist", file=named, hint="correct or unset ROLLFORWARD_CONFIG")
    try:
        return Settings(**overrides)  # type: ignore[arg-type]
    except (ValueError, RecursionError) as error:
        invalid = explain(error, Settings.model_fields, config_name())
    # Raised outside the handler: the original error holds the values.
    raise invalid


class _GivenSettings(Settings, defer_build=True):
    """Takes nothing from this process's environment and file."""

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        return (init_settings,)


def settings_from(file: str, overrides: dict[str, Any], directory: Path) -> Settings:
    """The settings of a process in `directory`, whose variables hold `overrides`. Raises as `load_settings` does."""
    values = read_config(file)
    for name, value in overrides.items():
        is_table = isinstance(value, dict) and isinstance(values.get(name), dict)
        values[name] = values[name] | value if is_table else value
    token = _directory.set(directory)
    try:
        given = _GivenSettings(**values)
        return Settings.model_construct(given.model_fields_set, **dict(given))
    except (ValueError, RecursionError) as error:
        invalid = explain(error, Settings.model_fields, file)
    finally:
        _directory.reset(token)
    # Raised outside the handler: the original error holds the values.
    raise invalid
