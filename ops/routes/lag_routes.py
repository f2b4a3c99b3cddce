"""The HTTP routes through which monitoring reads the lag and health of all pipelines, also of those without a driver."""

from typing import Any

from fastapi import APIRouter, HTTPException, Request, Response
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4, CollectorRegistry, Gauge, generate_latest

from ops.observability.states import Health
from ops.observability.verdict import verdicts
from ops.routes.table_routes import pipeline_or_404, registry_of
from pipelines.config.settings import Settings
from pipelines.metastore.api import HAS_API_TOKEN
from pipelines.metastore.registry import RUNNING
from pipelines.metrics.catalogue import FAILING, LAG_OFFSETS, LAG_SECONDS, RECENT_FAILURES

# Not the cause: an error can quote a record, which the read-only token must not see.
_STATUS_FIELDS = ("pipeline", "state", "health", "headline", "fault", "lag", "lag_s", "upstream", "undo")


def lag_routes(settings: Settings) -> APIRouter:
    """Build the routes `/metrics`, `/status` and each pipeline's report. A lag that is unknown has no series."""
    routes = APIRouter(tags=["metrics"])

    @routes.get("/metrics", summary="Each pipeline's lag and health, for Prometheus", response_class=Response)
    def metrics(request: Request) -> Response:
        page, registry = CollectorRegistry(), registry_of(request, settings)
        seconds, offsets, failing, failures = (
            Gauge(metric.name, metric.text, ("pipeline", *metric.labels), registry=page)
            for metric in (LAG_SECONDS, LAG_OFFSETS, FAILING, RECENT_FAILURES)
        )
        found, desires = verdicts(settings, registry), registry.desires()
        for pipeline, verdict in found.items():
            should_run = desires.get(pipeline) == RUNNING
            failing.labels(pipeline, settings.service).set(should_run and verdict.health is Health.FAILING)
            failures.labels(pipeline, settings.service).set(verdict.recent_failures if should_run else 0)
            for query in verdict.lag.queries:
                for gauge, value in ((seconds, query.seconds), (offsets, query.offsets)):
                    if value is not None:
                        gauge.labels(pipeline, query.query, settings.service).set(value)
        return Response(generate_latest(page), media_type=CONTENT_TYPE_PLAIN_0_0_4)

    @routes.get("/status", summary="Each pipeline's state, health and lag")
    def status(request: Request) -> list[dict[str, Any]]:
        found = [verdict.to_json() for verdict in verdicts(settings, registry_of(request, settings)).values()]
        return [{name: value for name, value in each.items() if name in _STATUS_FIELDS} for each in found]

    @routes.get("/pipelines/{name}/report", summary="A pipeline's health, and each query's last commit and watermark")
    def report(name: str, request: Request, query: str | None = None) -> dict[str, Any]:
        """With `query`, only that one is listed. The read-only token gets no `cause` or `failure`."""
        from ops.observability.commit_report import query_reports

        registry = registry_of(request, settings)
        row = pipeline_or_404(registry, name)
        if (verdict := verdicts(settings, registry, [row.name]).get(row.name)) is None:
            raise HTTPException(404, "the pipeline was dropped")
        found = verdict.to_json()
        if not request.scope[HAS_API_TOKEN]:
            found = {field: found[field] for field in _STATUS_FIELDS}
        return {**found, "revision": row.revision, "queries": query_reports(settings, registry, row, verdict, query)}

    return routes
