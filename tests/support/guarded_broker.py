"""A broker with SASL and ACLs. The password of its user `rollforward` is a canary."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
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
TYPES = {
    "topic": ResourceType.TOPIC,
    "group": ResourceType.GROUP,
    "transactional-id": ResourceType.TRANSACTIONAL_ID,
    "cluster": ResourceType.BROKER,
}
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


def binding(access: Access, operation: str, user: str = "rollforward") -> AclBinding:
    pattern = ResourcePatternType.PREFIXED if access.prefixed else ResourcePatternType.LITERAL
    code = OPERATIONS.get(operation) or AclOperation[operation.upper()]
    return AclBinding(TYPES[access.resource], access.name, pattern, f"User:{user}", "*", code, AclPermissionType.ALLOW)


def grant(admin: AdminClient, granted: list[Access], user: str = "rollforward") -> None:
    for future in admin.create_acls(
        [binding(a, operation, user) for a in granted for operation in a.operations]
    ).values():
        future.result()


def revoke(admin: AdminClient, access: Access, user: str = "rollforward") -> None:
    for acl in (binding(access, operation, user) for operation in access.operations):
        resource = (acl.restype, acl.name, acl.resource_pattern_type)
        matching = AclBindingFilter(*resource, acl.principal, acl.host, acl.operation, acl.permission_type)
        assert admin.delete_acls([matching])[matching].result()


def set_password(admin: AdminClient, user: str, password: str) -> dict[str, str]:
    """Create or change a SCRAM user, and return its client settings."""
    login = UserScramCredentialUpsertion(
        user, ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096), password.encode()
    )
    admin.alter_user_scram_credentials([login])[user].result()
    return {**ADMIN, "sasl.mechanism": "SCRAM-SHA-256", "sasl.username": user, "sasl.password": password}


def denials(folder: Path, user: str = "rollforward") -> list[str]:
    """The lines in which the authorizer of the broker in `folder` has logged a denial for this user."""
    return [line for line in (folder / "kafka.log").read_text().splitlines() if f"User:{user} is Denied" in line]
