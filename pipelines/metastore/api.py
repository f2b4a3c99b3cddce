"""The metastore's HTTP API, which accepts statements and serves definitions. Any number of servers may run.

Every path except `/live`, `/ready`, `/docs`, its runbooks and `/openapi.json` requires `Authorization: Bearer <token>`. Errors are
`{"error": {"kind", "message", "hint"}}` with status 400 (invalid statement or request), 401 (bad token), 403 (not
allowed with the read-only token), 404 (not found), 409 (idempotency key used for another request), 411 (no body
length), 413 (body too large), 500 (bug) or 503 (unavailable or degraded).

The status page at `/` also takes a token as the password of HTTP Basic, which browsers can send. No other path does,
because a browser repeats that login in requests that other sites cause.

`/live` and `/ready` run on the event loop, which nothing here blocks, because statements that wait for Kafka can occupy
every worker thread.
"""

import base64
import re
import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from typing import Annotated, Any

import structlog
from fastapi import APIRouter, Depends, FastAPI, Header, HTTPException, Query, Request, status
from fastapi.exceptions import RequestValidationError
from fastapi.openapi.docs import get_swagger_ui_html
from fastapi.responses import HTMLResponse, JSONResponse
from fastapi.security import HTTPBearer
from fastapi.security.utils import get_authorization_scheme_param
from fastapi.staticfiles import StaticFiles
from pydantic import BaseModel, ConfigDict, Field
from sqlalchemy.exc import SQLAlchemyError
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException as StarletteHTTPException
from starlette.types import ASGIApp, Receive, Scope, Send
from swagger_ui_bundle import swagger_ui_path

from pipelines.config.api_token import READ_TOKEN_VARIABLE, TOKEN_VARIABLE, read_token
from pipelines.config.settings import Settings
from pipelines.metastore.database import unavailable
from pipelines.metastore.degraded import Fault
from pipelines.metastore.log import VALUE_BYTES_MAX
from pipelines.metastore.pipeline_body import PipelineBody
from pipelines.metastore.schedules import BackfillSchedule, parse_schedule, schedule_of
from pipelines.metastore.service import KeyReused, Metastore
from pipelines.metastore.statement import DEPLOY, Statement, schedule_backfill
from pipelines.metastore.statement_text import read_statement
from pipelines.metastore.validate import (
    DESIRED,
    Definitions,
    all_bodies,
    deployed_body,
    planned_backfills,
)
from pipelines.sql import Code, SqlError
from statestore.errors import InvalidConfig, InvalidInput, RollforwardError, Unavailable, Unrecoverable, text_of

log = structlog.get_logger()
FOLLOW_S = 0.5
# Polling the log takes milliseconds. If no poll has finished for this long, the definitions may be stale.
FRESH_S = 10.0
# The paths, and the path prefixes, that need no token.
OPEN, OPEN_FOLDERS = ("/live", "/ready", "/resumed", "/docs", "/openapi.json"), ("/static/", "/docs/runbooks/")
# The status page's path, and the key in its request's scope that says whether the token is the API token.
PAGE, HAS_API_TOKEN = "/", "rollforward.has_api_token"
# The other paths that the read-only token may GET. None may return records, code or error messages, which can quote both.
_READ_ONLY = re.compile(r"/metrics(/[^/]+)?|/targets|/status|/incidents|/pipelines/[^/]+/report")
# Only for the OpenAPI document. `_AuthMiddleware` checks the token.
_bearer = HTTPBearer(
    auto_error=False, description="The bearer token. `rollforward serve` says at startup where to find it."
)


class ScheduleIn(BaseModel):
    """When a pipeline's backfill runs, and how far back it recomputes results."""

    model_config = ConfigDict(extra="forbid")

    cron: str = Field(description="when to run, as five cron fields", examples=["0 2 * * *"])
    lookback: str = Field(description="how far back to recompute, in hours, days or weeks", examples=["3d"])
    timezone: str = Field("UTC", description="IANA time zone of the cron expression")
    queries: list[str] = Field([], description="queries to recompute; empty means all that can be backfilled in place")
    current_tables: bool = Field(False, description="join with today's rows of a table whose history is gone")
    allow_differences: list[str] = Field([], description="[PIPELINE.]QUERY whose results a backfill may leave inexact")

    def parsed(self) -> BackfillSchedule:
        """Validate this request body and convert it to a `BackfillSchedule`. Raises `InvalidInput`."""
        return parse_schedule(
            self.cron,
            self.lookback,
            self.timezone,
            self.queries,
            current_tables=self.current_tables,
            allow_differences=self.allow_differences,
        )


class StatementIn(BaseModel):
    """The body of an HTTP request that submits a statement to the metastore."""

    statement: str = Field(
        description="The SQL of a pipeline, or one of `RESUME name;`, `PAUSE name;` and `DROP PIPELINE name;`."
    )
    pipeline: str = Field("", description="The name under which to deploy the SQL.")
    backfill_schedule: ScheduleIn | None = Field(None, description="backfill schedule of the deployed pipeline")
    yes: bool = Field(
        False,
        description="Accept that DROP or TERMINATE deletes a pipeline with its state and dead letters, or a topic's records.",
    )

    def parsed(self) -> Statement:
        """Parse the SQL statement in this request, with any backfill schedule. Raises `InvalidInput` or `SqlError`."""
        statement = replace(read_statement(self.statement, self.pipeline), may_drop=self.yes)
        if self.backfill_schedule is None:
            return statement
        if statement.kind != DEPLOY:
            hint = "name the pipeline to deploy, or use PUT /pipelines/{name}/backfill-schedule"
            raise InvalidInput("backfill_schedule is only allowed when deploying a pipeline", hint=hint)
        return replace(statement, backfill=self.backfill_schedule.parsed())


class OutcomeOut(BaseModel):
    """The response to a submitted statement: whether it changed anything, and where it is in the command log."""

    key: str = Field(
        description="The idempotency key. Use it to look up the outcome or to resend the statement safely."
    )
    sequence: int | None = Field(
        description="The command's sequence number in the log, or null if the statement changed nothing."
    )
    changed: bool
    offset: int | None = Field(
        description="The Kafka offset at which this request wrote the command, or null if it wrote nothing."
    )
    repeated: bool = Field(description="True if an earlier request with the same key already wrote the command.")
    applied: bool = Field(description="True if this server has already applied the command.")
    names: list[str] = Field(description="The queries that the statement defines.")


class Service:
    """A metastore with a background thread that follows the command log between `start` and `close`."""

    def __init__(self, settings: Settings) -> None:
        self.metastore = Metastore(settings)
        self.restored = False
        self.fault: Fault | None = None
        self.error = ""
        self._polled_at = time.monotonic()
        self._prepare = False
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._follow, daemon=True, name="follower")

    def start(self) -> None:
        """Start replaying and following the log in the background."""
        self._thread.start()

    def close(self) -> None:
        """Stop following the log, and close the metastore."""
        self._ended.set()
        self._thread.join(timeout=10)
        self.metastore.close()

    def _follow(self) -> None:
        while not self._ended.is_set():
            self.poll()
            self._ended.wait(FOLLOW_S)

    def poll(self) -> None:
        """Read and apply new commands from the metastore's command log, once.

        An error is kept for the readiness check, and cleared by the next successful poll.
        """
        try:
            if self._prepare:
                self.metastore.prepare()
            self.fault = self.metastore.refresh() if self.restored else self.metastore.restore()
            if not self.restored and self.fault is None:
                self.metastore.identify()
            self.restored, self.error, self._prepare = True, "", False
        except Exception as error:  # if this thread died, the server would report ready while serving stale data
            # The database may come back without its tables.
            self._prepare = isinstance(error, SQLAlchemyError)
            self.error = str(_user_error(error))
            log.warning("could not read the command log", service=self.metastore.service, error=self.error)
        self._polled_at = time.monotonic()

    def readiness(self) -> dict[str, Any]:
        """Whether the server can accept statements, and the reason if it cannot."""
        age_s = time.monotonic() - self._polled_at
        error = self.error or (f"command log was last read {age_s:.0f} s ago" if age_s > FRESH_S else None)
        ready = self.restored and self.fault is None and error is None
        found = None if self.fault is None else self.fault.to_json()
        return {"ready": ready, "restored": self.restored, "degraded": found, "error": error}


def create_app(settings: Settings, token: str, *more: APIRouter) -> FastAPI:
    """Create the FastAPI app of one server.

    `token` needs at least 16 characters, and also protects the `more` routers.
    """
    _require_long(token)
    service = Service(settings)

    @asynccontextmanager
    async def lifespan(_: FastAPI) -> Any:
        service.start()
        yield
        service.close()

    app = FastAPI(
        title="Rollforward metastore",
        description=f"Pipeline definitions of the service `{settings.service}`. Accepted statements are written to a "
        "command log in Kafka.",
        lifespan=lifespan,
        docs_url=None,
        redoc_url=None,
    )
    app.state.service = service
    app.mount("/static", StaticFiles(directory=str(swagger_ui_path)), name="static")
    app.include_router(_open_routes(service))
    for router in (_routes(service), *more):
        app.include_router(router, dependencies=[Depends(_bearer)])
    protect(app, token, has_page=True)
    return app


def _require_long(token: str, variable: str = TOKEN_VARIABLE) -> None:
    if len(token) < 16:
        raise InvalidConfig("token is too short", length=len(token), hint=f"use at least 16 characters in {variable}")


def protect(app: FastAPI, token: str, *, has_page: bool = False) -> None:
    """Make an app require a bearer token on all paths but the open ones, and answer errors in the API's format."""
    _require_long(token)
    if read_only := read_token():
        _require_long(read_only, READ_TOKEN_VARIABLE)
    if read_only == token:
        raise InvalidConfig("the read-only token equals the API token", hint=f"change {READ_TOKEN_VARIABLE}")
    app.add_middleware(_AuthMiddleware, token=token, read_only=read_only, has_page=has_page)
    app.exception_handler(StarletteHTTPException)(_refused)
    app.exception_handler(RequestValidationError)(_malformed)
    app.exception_handler(RollforwardError)(_expected_error)
    app.exception_handler(SqlError)(_expected_error)
    app.exception_handler(SQLAlchemyError)(_expected_error)
    app.exception_handler(Exception)(_internal_error)


class _AuthMiddleware:
    """Checks the token and Content-Length before the body is read. FastAPI's own checks would read the body first."""

    def __init__(self, app: ASGIApp, *, token: str, read_only: str, has_page: bool) -> None:
        self._app = app
        self._token = token
        self._read_only = read_only
        self._has_page = has_page

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        refused = self._refused(scope) if scope["type"] == "http" else None
        await (refused or self._app)(scope, receive, send)

    def _refused(self, scope: Scope) -> JSONResponse | None:
        path, headers = scope["path"], Headers(scope=scope)
        if path in OPEN or path.startswith(OPEN_FOLDERS):
            return None
        is_page = self._has_page and (scope["method"], path) == ("GET", PAGE)
        given = _given_token(headers, allows_basic=is_page)
        scope[HAS_API_TOKEN] = secrets.compare_digest(given, self._token.encode())
        if self._read_only and secrets.compare_digest(given, self._read_only.encode()):
            if not is_page and (scope["method"] != "GET" or not _READ_ONLY.fullmatch(path)):
                answer = _error("Refused", "this token reads only metrics and status", f"use {TOKEN_VARIABLE}")
                return JSONResponse(answer, status.HTTP_403_FORBIDDEN)
        elif not scope[HAS_API_TOKEN]:
            answer = _error("Refused", "token is missing or wrong", "enter a token as the password" if is_page else "")
            challenge = 'Basic realm="Rollforward", charset="UTF-8"' if is_page else "Bearer"
            return JSONResponse(answer, status.HTTP_401_UNAUTHORIZED, {"WWW-Authenticate": challenge})
        if "Transfer-Encoding" in headers:
            hint = "send Content-Length"
            return JSONResponse(
                _error("Refused", "request has no Content-Length header", hint), status.HTTP_411_LENGTH_REQUIRED
            )
        if int(headers.get("Content-Length", 0)) > VALUE_BYTES_MAX:
            answer = _error("Refused", "request body is too large", f"send at most {VALUE_BYTES_MAX} bytes")
            return JSONResponse(answer, status.HTTP_413_CONTENT_TOO_LARGE)
        return None


def _given_token(headers: Headers, *, allows_basic: bool) -> bytes:
    """The request's token, or empty. It is bytes, because `compare_digest` raises on non-ASCII strings."""
    scheme, given = get_authorization_scheme_param(headers.get("Authorization"))
    if allows_basic and scheme.lower() == "basic":
        try:
            return base64.b64decode(given).partition(b":")[2]
        except ValueError:
            return b""
    return given.encode() if scheme.lower() == "bearer" else b""


def _open_routes(service: Service) -> APIRouter:
    routes = APIRouter(tags=["health"])

    @routes.get("/live", summary="Liveness check")
    async def live() -> dict[str, bool]:
        return {"live": True}

    @routes.get("/ready", summary="Readiness check: 200 if statements are accepted, otherwise 503 with the reason")
    async def ready() -> JSONResponse:
        found = service.readiness()
        return JSONResponse(found, 200 if found["ready"] else 503)

    @routes.get("/docs", include_in_schema=False)
    def docs() -> HTMLResponse:
        # Serve Swagger UI's assets locally, because the server may have no internet access.
        return get_swagger_ui_html(
            openapi_url="openapi.json",
            title="Rollforward metastore",
            swagger_js_url="static/swagger-ui-bundle.js",
            swagger_css_url="static/swagger-ui.css",
            swagger_favicon_url="static/favicon-32x32.png",
        )

    return routes


def _routes(service: Service) -> APIRouter:
    routes = APIRouter()
    metastore = service.metastore

    @routes.post("/statements", tags=["statements"], summary="Run a statement", response_model=OutcomeOut)
    def execute(
        body: StatementIn, idempotency_key: Annotated[str | None, Header(max_length=255)] = None
    ) -> dict[str, Any]:
        """Submit a statement.

        Returns when its command is in the log. If no response arrives, resend it with the same key.
        """
        with _restored(service):
            return metastore.execute(body.parsed(), idempotency_key).to_json()

    @routes.get("/statements/{key:path}", tags=["statements"], summary="Look up a statement by its idempotency key")
    def outcome(key: str) -> dict[str, Any]:
        """Look up a statement's outcome by its idempotency key.

        A 404 is final: it is not in the log, and no earlier request can still write it.
        """
        with _restored(service):
            found = metastore.outcome(key)
        if found is None:
            raise HTTPException(404, "the command log has no statement with this key")
        return found._asdict()

    @routes.get("/pipelines", tags=["definitions"], summary="List pipelines with their SQL and desired state")
    def pipelines() -> list[dict[str, Any]]:
        with metastore.projection.snapshot() as snapshot:
            desired = snapshot.all(DESIRED)
            return [_pipeline(name, body, desired.get(name)) for name, body in all_bodies(snapshot).items()]

    @routes.get("/pipelines/{name}", tags=["definitions"], summary="Get a pipeline")
    def pipeline(name: str) -> dict[str, Any]:
        with metastore.projection.snapshot() as snapshot:
            return _pipeline(name, _body_or_404(snapshot, name), snapshot.get(DESIRED, name))

    @routes.get("/pipelines/{name}/backfills", tags=["definitions"], summary="Get how each query can be backfilled")
    def backfills(name: str) -> list[dict[str, Any]]:
        with metastore.projection.snapshot() as snapshot:
            body = _body_or_404(snapshot, name)
        return [{"query": plan.name, **plan.to_json()} for plan in planned_backfills(body)]

    schedule_path = "/pipelines/{name}/backfill-schedule"

    @routes.put(schedule_path, tags=["definitions"], summary="Set a backfill schedule", response_model=OutcomeOut)
    def set_schedule(name: str, body: ScheduleIn) -> dict[str, Any]:
        """Replace the pipeline's backfill schedule. The pipeline keeps running."""
        return schedule(name, body.parsed())

    @routes.delete(schedule_path, tags=["definitions"], summary="Remove a backfill schedule", response_model=OutcomeOut)
    def remove_schedule(name: str) -> dict[str, Any]:
        return schedule(name, None)

    def schedule(name: str, backfill: BackfillSchedule | None) -> dict[str, Any]:
        with _restored(service):
            return metastore.execute(schedule_backfill(name, backfill)).to_json()

    @routes.get("/log", tags=["log"], summary="Get the latest commands, the skipped commands and the log position")
    def about(newest: Annotated[int, Query(ge=1, le=1_000)] = 100) -> dict[str, Any]:
        return {
            "service": metastore.service,
            "topic": metastore.log.topic_name,
            "sequence": metastore.projection.position().head.sequence,
            "commands": [row._asdict() for row in metastore.projection.commands(newest=newest)],
            "set_aside": [row._asdict() for row in metastore.projection.set_aside()],
            **service.readiness(),
        }

    @routes.post("/checkpoint", tags=["log"], summary="Compact the command log into a checkpoint")
    def checkpoint() -> dict[str, Any]:
        with _restored(service):
            return metastore.checkpoint().to_json()

    return routes


@contextmanager
def _restored(service: Service) -> Iterator[None]:
    """Raise `Unavailable`, instead of blocking the HTTP request, while the server still replays the command log."""
    if not service.restored:
        raise Unavailable(
            "server is still replaying the command log", error=service.error, hint="wait until /ready returns 200"
        )
    yield


def _body_or_404(snapshot: Definitions, name: str) -> PipelineBody:
    try:
        return deployed_body(snapshot, name)
    except InvalidInput as error:
        raise HTTPException(404, error.message) from None


def _pipeline(name: str, body: PipelineBody, desired: dict[str, Any] | None) -> dict[str, Any]:
    try:
        schedule = schedule_of(desired)
        shown = None if schedule is None else schedule.to_json()
    except InvalidInput as error:
        shown = {"error": str(error)}
    return {"name": name, "desired": (desired or {}).get("state"), "backfill_schedule": shown, **body}


async def _refused(_: Request, error: StarletteHTTPException) -> JSONResponse:
    """The response to an HTTP error, such as an unknown path or pipeline."""
    return JSONResponse(_error("Refused", str(error.detail), ""), error.status_code, error.headers)


async def _malformed(_: Request, error: RequestValidationError) -> JSONResponse:
    """The 400 response to a body or parameter that fails validation."""
    wrong = "; ".join(f"{'.'.join(map(str, e['loc']))}: {e['msg']}" for e in error.errors())
    return JSONResponse(_error("InvalidInput", f"invalid request: {wrong}", "see /docs"), 400)


def _error(kind: str, message: str, hint: str) -> dict[str, Any]:
    # A message may quote the request, whose JSON can hold a lone surrogate. UTF-8 cannot encode one.
    message, hint = (text.encode(errors="backslashreplace").decode() for text in (message, hint))
    return {"error": {"kind": kind, "message": message, "hint": hint}}


async def _expected_error(_: Request, error: Exception) -> JSONResponse:
    """The response to an expected error: 400 for bad input, 409 for a reused idempotency key, otherwise 503."""
    error = _user_error(error)
    code = 400 if isinstance(error, InvalidInput | InvalidConfig | SqlError) else 503
    fields = error_fields(error)
    if isinstance(error, Unrecoverable):
        fields["kind"] = "MetastoreDegraded"
    if isinstance(error, KeyReused):
        code, fields["kind"] = 409, InvalidInput.__name__
    answer = _error(**fields)
    if isinstance(sql_code := getattr(error, "code", None), Code):
        answer["error"]["code"] = sql_code
    return JSONResponse(answer, code)


def error_fields(error: BaseException) -> dict[str, str]:
    """An exception's `kind`, `message` and `hint`, as the API reports them."""
    hint = str(getattr(error, "hint", "") or "")
    message = text_of(error).removesuffix(f"; hint: {hint}").removesuffix(f"\n  hint: {hint}")
    return {"kind": type(error).__name__, "message": message, "hint": hint}


def _user_error(error: Exception) -> Exception:
    return unavailable(error) if isinstance(error, SQLAlchemyError) else error


async def _internal_error(_: Request, error: Exception) -> JSONResponse:
    """The 500 response to an unexpected exception. The traceback goes to the server's log."""
    hint = "look up the statement's idempotency key before resending it; see the server's log for details"
    return JSONResponse(_error(type(error).__name__, f"internal server error: {error}", hint), 500)
