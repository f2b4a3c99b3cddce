"""Finds and stops Structured Streaming queries in the JVM."""

from __future__ import annotations

from typing import Any

from pyspark import SparkContext
from pyspark.sql import SparkSession
from pyspark.sql.streaming.query import StreamingQuery


def stop_query(query: Any, context: SparkContext) -> None:
    """Stop the JVM's `StreamingQuery` like its `stop()`, but cancel its job group only if that has a job.

    Spark cancels the group twice in any case, and logs a warning each time that it is empty.
    """
    execution, java = query.streamingQuery(), context._jvm
    assert java is not None
    execution.state().set(
        getattr(getattr(java, "org.apache.spark.sql.execution.streaming.runtime.TERMINATED$"), "MODULE$")
    )
    if execution.queryExecutionThread().isAlive():
        _cancel_jobs(query.runId().toString(), context)
        execution.interruptAndAwaitExecutionThreadTermination()
        # The query's thread may have submitted another job before it ended.
        _cancel_jobs(query.runId().toString(), context)


def _cancel_jobs(group: str, context: SparkContext) -> None:
    scala = context._jsc.sc()
    tracker = scala.statusTracker()
    for job in set(tracker.getActiveJobIds()):
        if job in tracker.getJobIdsForGroup(group):
            scala.cancelJob(job, "its streaming query was stopped")


def trigger_interval_s(query: StreamingQuery) -> float:
    """The interval of a running query with a `processingTime` trigger."""
    return float(query._jsq.streamingQuery().trigger().intervalMs() / 1000)


def active_query(session: SparkSession, query_id: str) -> Any:
    """The JVM's running streaming query with this id, from any session; None if there is none."""
    java: Any = session._jvm
    return session._jsparkSession.sharedState().activeStreamingQueries().get(java.java.util.UUID.fromString(query_id))
