"""The keys that encrypt a pipeline's stored code. None of them is in the command log, its database or its backups.

With the setting `variables_key`, the key is derived from it. Otherwise it is random, and a record of a compacted topic: Kafka
is all that the machines of such an installation are sure to share. A record's key is the key's id. Concurrent first deploys may
each add one.

The topic has the metastore's prefix, which keeps it out of a subscription to a pattern such as `orders-.*`. Where the ACLs
grant the pipeline's prefix, it has that one, since a driver may have fewer rights than whoever deploys. It outlives the
pipeline, which a backup can bring back.

A machine keeps a private copy of each key that it has used. So it can still read the code after the metastore was restored
into an empty Kafka, or after `variables_key` has changed.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import re
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from pipelines.config.names import code_key_topics
from pipelines.config.settings import Settings
from pipelines.scripts.deployment.variables import script_folder, write_private
from statestore.errors import Fault, InvalidConfig, RollforwardError, fault_of
from statestore.failpoints import reach
from statestore.kafka.admin import Admin
from statestore.kafka.producer import TransactionalProducer
from statestore.kafka.reader import Reader

ID_BYTES = 8
_KEY_BYTES = 32
_SETTINGS = {"cleanup.policy": "compact"}


def id_of(key: bytes) -> bytes:
    """The public name of a key."""
    return hashlib.sha256(key).digest()[:ID_BYTES]


def _may_match(pattern: str, topic: str) -> bool:
    try:
        return re.fullmatch(pattern, topic) is not None
    except re.error:
        # Only Java knows the syntax.
        return True


class CodeKeys:
    """The keys of one pipeline. Its methods raise Kafka's errors."""

    def __init__(self, settings: Settings, pipeline: str) -> None:
        self._settings = settings
        self._pipeline = pipeline
        self._topics = code_key_topics(settings.service, pipeline)

    def current(self, patterns: Sequence[str] = ()) -> bytes:
        """The key to encrypt with. Other machines can find it once this returns.

        patterns: those to which the script subscribes. It must not get the key as a record.
        """
        keys = self._derived() or self._published(waits=False) or [self._publish(self._create(patterns))]
        write_private(self._copy(id_of(keys[0])), keys[0])
        return keys[0]

    def find(self, key_id: bytes) -> bytes | None:
        """The key with this id; None if this machine cannot get it."""
        copy = self._copy(key_id)
        if copy.exists() and id_of(key := copy.read_bytes()) == key_id:
            return key
        if (shared := self.find_shared(key_id)) is not None:
            write_private(copy, shared)
        return shared

    def find_shared(self, key_id: bytes) -> bytes | None:
        """Like `find`, but ignores this machine's copies."""
        for source in (self._derived, self._published):
            for key in source():
                if id_of(key) == key_id:
                    return key
        return None

    def _existing(self, admin: Admin) -> list[str]:
        # Asking for a topic by name fails if the ACLs do not cover it.
        return sorted(admin.topics().keys() & self._topics)

    def _derived(self) -> list[bytes]:
        secret = os.fsencode(self._settings.variables_key)
        return [hmac.digest(secret, f"code of {self._pipeline}".encode(), "sha256")] if secret else []

    def _published(self, *, waits: bool = True) -> list[bytes]:
        """The keys in the topic. `waits` is for an open transaction, which a killed deploy leaves until the next one."""
        config = self._settings.kafka_config()
        admin = Admin(config)
        reader = Reader(config, admin)
        values: list[bytes | None] = []
        for topic in self._existing(admin):
            start, end = reader.begin_and_end(topic, 0)
            if not waits:
                end = max(start, reader.stable_end(topic, 0))
            values += (record.value for chunk in reader.read(topic, 0, start=start, end=end) for record in chunk)
        return [value for value in values if value is not None and len(value) == _KEY_BYTES]

    def _create(self, patterns: Sequence[str]) -> str:
        admin = Admin(self._settings.kafka_config())
        of_service, of_pipeline = self._topics
        if any(_may_match(pattern, of_pipeline) for pattern in patterns):
            topics = [of_service]
        elif admin.has_topic_acls(prefix=f"{self._pipeline}-"):
            topics = [of_pipeline, of_service]
        else:
            topics = [of_service, of_pipeline]
        for topic in topics:
            try:
                admin.create(topic, partitions=1, settings=_SETTINGS, replication=self._settings.replication_factor)
                return topic
            except RollforwardError as error:
                if fault_of(error) != Fault.AUTHORIZATION:
                    raise
        raise InvalidConfig(
            "Kafka's ACLs allow no topic for the key that encrypts the launch line",
            topic=of_service,
            hint="set variables_key everywhere, or grant on this topic what the command topic has",
        )

    def _publish(self, topic: str) -> bytes:
        key = os.urandom(_KEY_BYTES)
        with closing(TransactionalProducer(self._settings.kafka_config(), f"{self._pipeline}-code-keys")) as producer:
            producer.init()
            producer.begin()
            producer.produce(topic, partition=0, key=id_of(key), value=key)
            producer.flush()
            reach("script.key-produced")
            producer.commit()
        return key

    def _copy(self, key_id: bytes) -> Path:
        return script_folder(self._settings.home, self._pipeline) / f"code-key-{key_id.hex()}"
