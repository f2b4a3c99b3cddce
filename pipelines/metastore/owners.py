"""Records which service has a pipeline name, because topics, groups, transactional ids and folders carry only that name.

The record is the owner topic `<pipeline>-owned-by-<service>`. It stays empty, so a subscription by pattern gets no row
from it, and the ACLs on the pipeline's prefix cover it.

A deploy creates its owner topic, and then lists all topics until the list has it. Every broker learns of new topics in the
same order, so of two simultaneous deploys the later one sees the earlier one's topic, and withdraws.

A pipeline that was deployed without the record, or restored into an empty Kafka, gets it when its driver starts. Until
then the other services' command logs tell who else has the name. Nothing that several services have is deleted.
"""

from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import compress

import structlog

from pipelines.config import names
from pipelines.config.replicas import ReplicatingAdmin
from pipelines.config.settings import Settings
from pipelines.metastore.command import PIPELINE
from pipelines.metastore.replay import Replay
from statestore.errors import InvalidInput, RollforwardError, Unavailable
from statestore.failpoints import reach
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader, StableReader
from statestore.runtime.clock import Deadline

log = structlog.get_logger()
_READERS = 8
SHARED_HINT = "stop and drop it in all services but one; such a drop deletes no topic"


class NameTaken(InvalidInput):
    """A new pipeline's name is another service's, or may be."""


class Owners:
    """The services of one Kafka cluster that have a pipeline name, as this service sees them. Raises Kafka's errors."""

    def __init__(self, settings: Settings, admin: Admin | None = None) -> None:
        self._settings = settings
        self._service = settings.service
        self._admin = admin or ReplicatingAdmin(settings.kafka_config())

    def others(self, pipeline: str, topics: Collection[str] | None = None) -> list[str]:
        """The other services that have a pipeline of this name. `topics` are all of the cluster's, if they are at hand."""
        topics = self._admin.topics() if topics is None else topics
        recorded = names.recorded_owners(pipeline, topics)
        unrecorded = set() if self._service in recorded else self._in_logs(pipeline, topics, recorded)
        return sorted((recorded | unrecorded) - {self._service})

    def require_sole(self, pipeline: str) -> None:
        """Raise `InvalidInput` if another service has this deployed pipeline too."""
        if others := self.others(pipeline):
            raise InvalidInput(
                "another service has a pipeline of this name, and may use the same state",
                pipeline=pipeline,
                service=", ".join(others),
                hint=SHARED_HINT,
            )

    def deletable(self, topics: Iterable[str], groups: Iterable[str]) -> set[str]:
        """Those of these topics and consumer groups that no other service may need."""
        pipelines = {name: names.pipeline_of(name) for name in topics}
        pipelines |= {group: group.partition("-")[0] for group in groups}
        shared = {pipeline for pipeline in set(pipelines.values()) if pipeline and self.others(pipeline)}
        return {name for name, pipeline in pipelines.items() if pipeline not in shared or name == self.topic(pipeline)}

    def topic(self, pipeline: str) -> str:
        """The name of this service's owner topic for the pipeline."""
        return names.owner_topic(pipeline, self._service)

    def require_available(self, pipeline: str) -> None:
        """Raise `NameTaken` unless this service may deploy a new pipeline of this name. Changes nothing."""
        topics = self._admin.topics()
        recorded = names.recorded_owners(pipeline, topics)
        if others := recorded - {self._service}:
            raise _taken(pipeline, others)
        if recorded:
            return
        found = [name for name in sorted(topics) if names.pipeline_of(name) == pipeline and name.endswith("-batches")]
        state = next(filter(self._admin.is_compacted, found), None)
        # A script whose queries all run on Spark has no topic, but it has its folder under `checkpoint_url`.
        if (state or self._settings.checkpoint_url) and (others := self._in_logs(pipeline, topics, recorded)):
            raise _taken(pipeline, others)
        if state:
            raise NameTaken(
                "a state topic of this pipeline name exists, and may be another service's",
                pipeline=pipeline,
                topic=state,
                hint="deploy under another name; if the topic was made for this service and never used, "
                f"also create the empty topic {self.topic(pipeline)}",
            )

    def claim(self, pipeline: str) -> None:
        """Record this service as the only owner of a pipeline that it has not deployed yet. Raises `NameTaken`."""
        if self.topic(pipeline) not in self._admin.topics():
            self.require_available(pipeline)
            reach("owner.checked")
            self._record(pipeline)
            reach("owner.recorded")
        if others := self._listed_with_own(pipeline) - {self._service}:
            self._admin.delete([self.topic(pipeline)])
            self._admin.await_gone(self.topic(pipeline))
            raise _taken(pipeline, others)

    def adopt(self, pipeline: str) -> list[str]:
        """Record this service as an owner of a pipeline that it has deployed, and return the other owners.

        While no owner of a shared name has a record, none is made: with one, this service would overlook the others.
        A failure is only logged, because it must not stop the pipeline.
        """
        try:
            topics = self._admin.topics()
            recorded = names.recorded_owners(pipeline, topics)
            others = recorded - {self._service}
            if self._service not in recorded:
                unrecorded = self._in_logs(pipeline, topics, recorded)
                others |= unrecorded
                if recorded or not unrecorded:
                    self._record(pipeline)
        except RollforwardError as error:
            log.warning("could not record the pipeline's service", topic=self.topic(pipeline), error=str(error))
            return []
        return sorted(others)

    def _record(self, pipeline: str) -> None:
        self._admin.create(
            self.topic(pipeline), partitions=1, settings={}, replication=self._settings.replication_factor
        )

    def _listed_with_own(self, pipeline: str) -> set[str]:
        """The recorded owners, from one broker's answer that has this service among them."""
        deadline = Deadline(self._settings.request_timeout_s)
        recorded: set[str] = set()

        def is_listed() -> bool:
            nonlocal recorded
            recorded = names.recorded_owners(pipeline, self._admin.topics())
            return self._service in recorded

        if not deadline.poll(is_listed, 0.02):
            raise Unavailable("Kafka does not list a new topic", topic=self.topic(pipeline), hint="repeat the deploy")
        return recorded

    def _in_logs(self, pipeline: str, topics: Collection[str], known: set[str]) -> set[str]:
        """The other services, beyond those `known`, whose command log defines the pipeline and may be read by this user."""
        services = {topic: names.service_of(topic) for topic in topics}
        logs = sorted(topic for topic, service in services.items() if service not in {"", self._service, *known})
        if not logs:
            return set()
        reader = StableReader(self._admin.config, self._admin)
        # A broker that does not report the rights gives none.
        readable = [topic for topic, rights in self._admin.authorized(logs).items() if "READ" in rights or not rights]

        def defines(topic: str) -> bool:
            try:
                return _defines(reader, topic, pipeline)
            except RollforwardError:
                if self._admin.describe([topic]):
                    raise
                # The log was deleted after it was listed.
                return False

        with ThreadPoolExecutor(_READERS) as pool:
            return {services[topic] for topic in compress(readable, pool.map(defines, readable))}


def _defines(reader: Reader, command_topic: str, pipeline: str) -> bool:
    """Whether a command log has the pipeline. A damaged one has it if it mentions the name."""
    start, end = reader.begin_and_end(command_topic, 0)
    replay, is_mentioned = Replay(None), False
    for records in reader.read(command_topic, 0, start=start, end=end):
        replay.feed(records)
        is_mentioned |= any(f'"{pipeline}"'.encode() in (record.value or b"") for record in records)
    if replay.fault is not None or replay.set_aside:
        return is_mentioned
    return replay.definitions.get((PIPELINE, pipeline)) is not None


def _taken(pipeline: str, services: Iterable[str]) -> NameTaken:
    return NameTaken(
        "the pipeline name belongs to another service on this Kafka cluster",
        pipeline=pipeline,
        service=", ".join(sorted(services)),
        hint="deploy under another name; in the SQL shell, rename the stream or table, or give an INSERT a QUERY_ID",
    )
