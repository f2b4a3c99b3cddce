"""The checks that depend on credentials. An agent runs them too, because its drivers use its own."""

from collections.abc import Iterator

from ops.doctor.finding import Finding, error, from_error
from ops.doctor.kafka import cluster, pipelines
from ops.doctor.storage import storage
from pipelines.config.settings import Settings
from pipelines.metastore.embedded import metastore
from statestore.errors import RollforwardError
from statestore.kafka.admin import Admin

# Short, because a user is waiting for the result.
TIMEOUT_S = 10.0


def dependencies(settings: Settings) -> Iterator[Finding]:
    """Check the snapshot storage, Kafka, the command log, and each pipeline's topics and permissions."""
    asking = settings.model_copy(update={"request_timeout_s": min(TIMEOUT_S, settings.request_timeout_s)})
    yield from storage(settings)
    try:
        admin = Admin(asking.kafka_config())
        yield from cluster(settings, admin)
        with metastore(asking) as opened:
            if (damage := opened.refresh()) is not None:
                yield error("metastore", damage.text, damage.hint)
        yield from pipelines(settings, admin)
    except RollforwardError as raised:
        yield from_error("kafka", raised)
