"""Checks that Kafka is reachable, grants the needed permissions, and retains what a recovery needs."""

import fnmatch
from collections.abc import Iterator, Mapping
from contextlib import closing

from ops.doctor.finding import Finding, Level, error, from_error, ok, warning
from ops.observability.runbooks import pointer
from ops.terminal.output import counted
from pipelines.config import names
from pipelines.config.replicas import REPLICAS
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import DeployedStage, deployed_stages, source_positions
from pipelines.metastore.owners import SHARED_HINT, Owners
from pipelines.metastore.registry import Registry
from pipelines.sources.archive import archived_spans, holds
from statestore.config import READER_GROUP
from statestore.errors import Fault, RollforwardError
from statestore.kafka.admin import Admin
from statestore.kafka.faults import HINTS
from statestore.kafka.producer import TransactionalProducer
from statestore.kafka.topic_settings import FOREVER_MS

HOUR_MS = 3_600_000
_READ = ("READ", "DESCRIBE", "DESCRIBE_CONFIGS")
_WRITE = (*_READ, "WRITE")
_GRANT = HINTS[Fault.AUTHORIZATION]


def cluster(settings: Settings, admin: Admin) -> Iterator[Finding]:
    """Check the brokers' settings. Raises `Unavailable` if they are unreachable, or refuse this user."""
    commands = names.command_topic(settings.service)
    exists = admin.describe([commands])
    yield ok("kafka", f"reachable at {settings.bootstrap_servers}")
    if exists:
        yield _permissions("the metastore", {commands: _WRITE}, admin.authorized([commands]))
        yield from _replicas("the metastore", [commands], admin.brokers(), admin.replicas())
    if admin.authorized_on_group(READER_GROUP) == set():
        yield warning("kafka's log", f"it gets a denial for each lookup of the group {READER_GROUP}", _GRANT)
    broker = admin.broker_configs()
    if not broker:
        yield warning("kafka's settings", "this user is not allowed to read the broker settings", _GRANT)
        return
    longest, wanted = int(broker.get("transaction.max.timeout.ms", "900000")), settings.transaction_timeout_ms
    if longest < wanted:
        fix = f"set the brokers' transaction.max.timeout.ms to {wanted}, or lower transaction_timeout_s"
        yield error(
            "kafka transactions", f"transaction.max.timeout.ms is {longest}, but Rollforward needs {wanted}", fix
        )
    else:
        yield ok("kafka transactions", f"the brokers allow {longest // 1000} s; Rollforward needs {wanted // 1000} s")
    if broker.get("auto.create.topics.enable") == "true":
        fix = "set auto.create.topics.enable=false, or a topic deleted by mistake is silently recreated empty"
        yield warning("kafka topics", "the brokers create topics automatically", fix)
    if int(broker.get("min.insync.replicas", "1")) < 2:
        fix = "in production, use three replicas and min.insync.replicas=2"
        yield warning(
            "kafka replicas", "min.insync.replicas is below 2, so one broker failure can lose acknowledged writes", fix
        )


def pipelines(settings: Settings, admin: Admin) -> Iterator[Finding]:
    """Check the topics, permissions and retention of every deployed pipeline."""
    with closing(Registry(settings.metastore)) as registry:
        # Each of these lists all topics.
        brokers, replicas = admin.brokers(), admin.replicas()
        for name in registry.pipeline_names():
            try:
                stages = deployed_stages(registry.pipeline(name))
                for stage in stages:
                    yield from _query(settings, registry, admin, stage)
                globs = names.own_topic_globs(settings.service, name, (each.stage.name for each in stages))
                yield from _replicas(name, globs, brokers, replicas)
                if others := Owners(settings, admin).others(name, replicas):
                    text = f"a pipeline of this name is also deployed in service {', '.join(others)}"
                    yield error(f"owner of {name}", f"{text}, and their state may mix", SHARED_HINT)
                if stages:
                    # Kafka does not list the rights on a transactional id. This one has the prefix, and fences no driver.
                    with closing(TransactionalProducer(admin.config, f"{name}-doctor")) as producer:
                        producer.init()
            except RollforwardError as raised:
                yield from_error(f"pipeline {name}", raised)


def _replicas(what: str, globs: list[str], brokers: int, replicas: Mapping[str, int]) -> Iterator[Finding]:
    """Fail for the matching topics that one lost disk destroys, if the cluster has the brokers to prevent that."""
    single = sorted({topic for glob in globs for topic in fnmatch.filter(replicas, glob) if replicas[topic] == 1})
    if brokers > 1 and single:
        fix = f"give each partition {min(REPLICAS, brokers)} replicas with kafka-reassign-partitions.sh"
        if brokers >= REPLICAS:
            fix += ", then set min.insync.replicas=2 on the topics"
        text = f"one lost disk destroys {', '.join(single)}: there is one replica, though Kafka has {brokers} brokers"
        yield error(f"replicas of {what}", text, f"{fix}; see docs/guides/kafka.md#add-replicas")


def _query(settings: Settings, registry: Registry, admin: Admin, deployed: DeployedStage) -> Iterator[Finding]:
    stage, what, changelog = deployed.stage, f"{deployed.pipeline}.{deployed.stage.name}", deployed.changelog_topic
    needs: dict[str, tuple[str, ...]] = {
        **{source.topic: _READ for source in stage.read_inputs.values()},
        **({stage.output.topic: _WRITE} if stage.output.topic else {}),
        deployed.batches_topic: _WRITE,
        names.dead_letter_topic(deployed.pipeline): _WRITE,
        **({} if stage.stateless else {changelog: _WRITE}),
    }
    if stage.output.internal:
        # The topic never expires, so it grows without limit unless the driver may trim it.
        needs[stage.output.topic] = (*_WRITE, "DELETE")
    found = admin.authorized(list(needs))
    missing = sorted(set(needs) - set(found))
    if missing:
        # This raises if one is only hidden from this user.
        admin.describe(missing)
        fix = f"restore them; a recreated topic does not count as the same one ({pointer('Unrecoverable')})"
        yield error(f"topics of {what}", f"missing: {', '.join(missing)}", fix)
    group = names.group(deployed.pipeline, stage.name)
    if (allowed := admin.authorized_on_group(group)) is not None:
        needs[f"group {group}"] = ("READ",)
        found[f"group {group}"] = allowed
    yield _permissions(what, needs, found)
    newest = next((b for b in registry.newest_batches(deployed.pipeline) if b.query == stage.query), None)
    if not stage.upstream:
        for topic, positions in source_positions(stage, {} if newest is None else newest.offsets):
            if topic in found:
                yield from _source(settings, admin, topic, positions, what)
    if changelog in found and changelog in needs:
        yield _changelog(settings, admin.configs(changelog), changelog)


def _permissions(what: str, needs: Mapping[str, tuple[str, ...]], found: Mapping[str, set[str]]) -> Finding:
    lacking = [
        f"{right} on {topic}"
        for topic, rights in needs.items()
        for right in rights
        if right not in found.get(topic, rights)
    ]
    if lacking:
        text = f"this user lacks {', '.join(lacking)}"
        return Finding(f"rights of {what}", Level.ERROR, text, _GRANT, Fault.AUTHORIZATION)
    return ok(f"rights of {what}", f"sufficient on {counted(len(found), 'resource')}")


def _source(settings: Settings, admin: Admin, topic: str, positions: dict[int, int], what: str) -> Iterator[Finding]:
    """Check a source topic. Records that were deleted unread are an error, and a retention under an hour is a warning."""
    if positions and (lost := _lost(settings, admin, topic, positions)):
        fix = f"restore them, or start with --accept-loss ({pointer('Unrecoverable')})"
        yield error(f"source of {what}", f"{lost} records of {topic} were deleted before they were read", fix)
        return
    kept_ms = int(admin.configs(topic).get("retention.ms", "-1"))
    if 0 <= kept_ms < HOUR_MS:
        fix = f"raise retention.ms of {topic}, or an outage longer than that loses input"
        yield warning(f"source of {what}", f"{topic} keeps records for only {kept_ms // 60_000} min", fix)
    else:
        yield ok(
            f"source of {what}",
            f"{topic} keeps records {'forever' if kept_ms < 0 else f'for {kept_ms / HOUR_MS:.0f} h'}",
        )


def _changelog(settings: Settings, kept: Mapping[str, str], topic: str) -> Finding:
    what = f"changelog {topic}"
    if "compact" not in kept.get("cleanup.policy", ""):
        fix = "set cleanup.policy=compact, or retention permanently deletes the state of old keys"
        return error(what, f"cleanup.policy is {kept.get('cleanup.policy')}", fix)
    tombstones_ms = int(kept.get("delete.retention.ms", "86400000"))
    if settings.snapshot_interval_s * 1000 * 2 > tombstones_ms:
        fix = f"raise delete.retention.ms of {topic}, or lower snapshot_interval_s; a snapshot older than that cannot be restored"
        return warning(
            what,
            f"tombstones are kept for {tombstones_ms // 60_000} min, but snapshots are taken every {settings.snapshot_interval_s / 60:.0f} min",
            fix,
        )
    duration = "forever" if tombstones_ms >= FOREVER_MS else f"for {tombstones_ms / HOUR_MS:.0f} h"
    return ok(what, f"compacted; tombstones are kept {duration}")


def _lost(settings: Settings, admin: Admin, name: str, positions: Mapping[int, int]) -> int:
    """The number of unread records that are in neither Kafka nor the archive."""
    topic = admin.describe([name])[name]
    begins = admin.begins(name, partitions=topic.partitions)
    gone = {p: (at, begins[p]) for p, at in positions.items() if begins.get(p, 0) > at}
    held = archived_spans(settings.archive_config(), topic) if gone else {}
    return sum(end - at for p, (at, end) in gone.items() if not holds(held, p, at, end))
