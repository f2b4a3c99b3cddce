"""An agent's optional HTTP server: health checks for anyone, metrics for either token, and store reads for the API token."""

from __future__ import annotations

import os
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import uvicorn
from fastapi import APIRouter, FastAPI
from fastapi.responses import JSONResponse

from ops.agent.service import Agent
from pipelines.metastore.api import protect
from statestore.errors import InvalidConfig
from statestore.server.transport import CERTIFICATE, KEY

_SHUTDOWN_S = 2


def create_app(agent: Agent, token: str, *routers: APIRouter) -> FastAPI:
    """The agent's FastAPI app: `/live`, `/ready` and `/resumed`, and the `routers`, which need a bearer token."""
    app = FastAPI(openapi_url=None)

    # These run on the event loop, because reads can occupy every worker thread.
    @app.get("/live")
    async def live() -> JSONResponse:
        return JSONResponse({"live": (is_live := agent.is_live)}, 200 if is_live else 503)

    @app.get("/ready")
    async def ready() -> JSONResponse:
        return JSONResponse({"ready": (is_ready := agent.is_ready)}, 200 if is_ready else 503)

    @app.get("/resumed")
    async def resumed() -> JSONResponse:
        return JSONResponse({"resumed": (has_resumed := agent.has_resumed)}, 200 if has_resumed else 503)

    for router in routers:
        app.include_router(router)
    protect(app, token)
    return app


@contextmanager
def serving(app: FastAPI, listening: socket.socket, *, tls: bool) -> Iterator[None]:
    """Serve the app in a background thread during the block. `tls` uses the store servers' certificate variables."""
    files: dict[str, Any] = {"ssl_certfile": _file(CERTIFICATE), "ssl_keyfile": _file(KEY)} if tls else {}
    config = uvicorn.Config(app, log_level="warning", timeout_graceful_shutdown=_SHUTDOWN_S, **files)
    try:
        # Here and not in the thread, so that a bad certificate ends the command.
        config.load()
    except (OSError, ssl.SSLError) as error:
        hint = f"check the files that {CERTIFICATE} and {KEY} name"
        raise InvalidConfig("cannot load the TLS certificate", error=error, hint=hint) from error
    server = uvicorn.Server(config)
    thread = threading.Thread(target=server.run, args=([listening],), daemon=True, name="http")
    thread.start()
    try:
        yield
    finally:
        server.should_exit = True
        thread.join(2 * _SHUTDOWN_S)


def _file(variable: str) -> str:
    if not os.environ.get(variable):
        raise InvalidConfig("--tls needs a certificate and its key", variable=variable, hint="set it to a PEM file")
    return os.environ[variable]
