"""Names the fault behind a failed Kafka request, and words its error."""

from __future__ import annotations

from statestore.errors import Fault, Unavailable

MESSAGES = {
    Fault.AUTHENTICATION: "kafka authentication failed",
    Fault.AUTHORIZATION: "kafka authorization failed",
    Fault.TLS: "kafka TLS handshake failed",
    Fault.THROTTLING: "kafka is throttling this client",
    Fault.UNREACHABLE: "kafka does not answer",
}
HINTS = {
    Fault.AUTHENTICATION: "correct the sasl.* client settings, then restart the processes that have the old ones",
    Fault.AUTHORIZATION: "grant the permissions that `rollforward acls` prints",
    Fault.TLS: "check security.protocol, ssl.ca.location, and the names and dates of the certificates",
    Fault.THROTTLING: "raise this user's quota on the brokers, or accept the lower rate",
    Fault.UNREACHABLE: "check that the broker runs and that bootstrap_servers is right",
}


def kafka_error(fault: Fault, what: str, **fields: object) -> Unavailable:
    """The error for the request `what`, with the message and hint of its fault."""
    return Unavailable(f"{MESSAGES[fault]}: {what}", fault=fault.value, **fields, hint=HINTS[fault])
