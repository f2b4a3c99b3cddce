"""Reports the failure of a query that runs in the test's process, as its driver would."""

from contextlib import contextmanager

from pipelines.config.secrets import Secrets
from pipelines.driver.heartbeat import Heartbeat
from pipelines.metastore.progress import Trouble
from pipelines.script_runtime.hosting.failures import query_failure
from pipelines.spark.root_cause import record_of
from tests.support.waiting import await_


@contextmanager
def reporting(pipeline, query, query_name="hourly"):
    """Write the row of a driver that has ended with the query's error, or that is retrying the query."""
    registry, name = pipeline.registry, pipeline.name
    handler = None if query.failure else query.query_driver.failures
    heartbeat = Heartbeat(
        *(name, registry, lambda: ("running", []), lambda: None),
        deployed_at=registry.pipeline(name).deployed_at,
        revision=registry.pipeline(name).revision,
        troubles=lambda: [(Trouble.RETRYING, handler.waiting_for)] if handler else [],
        blocker=lambda: handler.error,
    )
    heartbeat.start(metrics_port=None)
    heartbeat.beat_now()
    if handler is None:
        error = query_failure(query.failure, query_name, Secrets())
        heartbeat.end("failed", str(error), cause=record_of(error))
    try:
        yield await_("the heartbeat", lambda: registry.driver(name).error)
    finally:
        if handler is not None:
            heartbeat.end("stopped", "")
