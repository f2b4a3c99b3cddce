"""A broker with SASL and ACLs. The password of its user `rollforward` is a canary."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)

from infra import jars
from infra.broker import Broker
from infra.java import find_java
from ops.actions.access import Access

CANARY = "c4n4ry-Zq7-do-not-print"
ADMIN = {
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "PLAIN",
    "sasl.username": "admin",
    "sasl.password": "adm",
}
OURS = {**ADMIN, "sasl.username": "rollforward", "sasl.password": CANARY}
JAAS = f'org.apache.kafka.common.security.plain.PlainLoginModule required username="admin" password="adm" user_admin="adm" user_rollforward="{CANARY}";'
BROKER = {
    "listener.security.protocol.map": "CLIENTS:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
    "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256",
    "sasl.mechanism.inter.broker.protocol": "PLAIN",
    "listener.name.clients.plain.sasl.jaas.config": JAAS,
    "listener.name.clients.scram-sha-256.sasl.jaas.config": "org.apache.kafka.common.security.scram.ScramLoginModule required;",
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    # The controller's listener is local and has no authentication.
    "super.users": "User:admin;User:ANONYMOUS",
}
TYPES = {"topic": ResourceType.TOPIC, "group": ResourceType.GROUP, "transactional-id": ResourceType.TRANSACTIONAL_ID}
OPERATIONS = {"DescribeConfigs": AclOperation.DESCRIBE_CONFIGS, "AlterConfigs": AclOperation.ALTER_CONFIGS}


@contextmanager
def guarded_broker(folder: Path) -> Iterator[str]:
    """Bootstrap servers of a broker that requires a password and denies whatever is not granted."""
    java = find_java(jars.default_cache())
    broker = Broker(folder / "kafka", folder / "kafka.log", folder / "kafka.json", BROKER)
    broker.start(java, jars.resolve("kafka", java))
    try:
        yield broker.address or ""
    finally:
        broker.stop()


def binding(access: Access, operation: str) -> AclBinding:
    pattern = ResourcePatternType.PREFIXED if access.prefixed else ResourcePatternType.LITERAL
    code = OPERATIONS.get(operation) or AclOperation[operation.upper()]
    return AclBinding(
        TYPES[access.resource], access.name, pattern, "User:rollforward", "*", code, AclPermissionType.ALLOW
    )


def grant(admin: AdminClient, granted: list[Access]) -> None:
    for future in admin.create_acls([binding(a, operation) for a in granted for operation in a.operations]).values():
        future.result()
