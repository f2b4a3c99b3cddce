"""The HTTP routes through which monitoring reads the lag and health of all pipelines, also of those without a driver."""

from __future__ import annotations

from typing import Any

from fastapi import APIRouter, Request, Response
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4, CollectorRegistry, Gauge, generate_latest

from ops.observability.lag import measure_lags
from ops.observability.verdict import verdicts
from ops.routes.table_routes import registry_of
from pipelines.config.settings import Settings
from pipelines.metrics.catalogue import LAG_OFFSETS, LAG_SECONDS

# Not the cause: an error can quote a record, which the read-only token must not see.
_STATUS_FIELDS = ("pipeline", "state", "health", "headline", "fault", "lag", "lag_s")


def lag_routes(settings: Settings) -> APIRouter:
    """Build the routes `/metrics` and `/status`. A lag that is unknown has no series."""
    routes = APIRouter(tags=["metrics"])

    @routes.get("/metrics", summary="Each query's lag, for Prometheus", response_class=Response)
    def metrics(request: Request) -> Response:
        page = CollectorRegistry()
        seconds, offsets = (
            Gauge(metric.name, metric.text, ("pipeline", *metric.labels), registry=page)
            for metric in (LAG_SECONDS, LAG_OFFSETS)
        )
        for pipeline, lag in measure_lags(settings, registry_of(request, settings)).items():
            for query in lag.queries:
                for gauge, value in ((seconds, query.seconds), (offsets, query.offsets)):
                    if value is not None:
                        gauge.labels(pipeline, query.query, settings.service).set(value)
        return Response(generate_latest(page), media_type=CONTENT_TYPE_PLAIN_0_0_4)

    @routes.get("/status", summary="Each pipeline's state, health and lag")
    def status(request: Request) -> list[dict[str, Any]]:
        found = [verdict.to_json() for verdict in verdicts(settings, registry_of(request, settings)).values()]
        return [{name: value for name, value in each.items() if name in _STATUS_FIELDS} for each in found]

    return routes
