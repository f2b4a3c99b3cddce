"""`serve`: run the metastore's HTTP API."""

from __future__ import annotations

import os
import secrets
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ops.cli.context import settings_of_here
from ops.terminal.output import say
from statestore.errors import InvalidConfig

if TYPE_CHECKING:
    from pipelines.config.settings import Settings

TOKEN_VARIABLE = "ROLLFORWARD_API_TOKEN"


def register(app: typer.Typer) -> None:
    """Add the `serve` command to the CLI."""
    app.command(
        epilog="[bold]rollforward serve --port 8088[/]\n\n"
        '[bold]curl -H "Authorization: Bearer $(cat .rollforward/api-token)" http://127.0.0.1:8088/pipelines[/]\n\n'
        "Several servers can run at once, on any machines; they coordinate through Kafka. The server's /docs page describes the API."
    )(serve)


def serve(
    host: Annotated[
        str, typer.Option(help="Address to listen on. For anything but 127.0.0.1, put a TLS proxy in front.")
    ] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port to listen on. 0 picks a free port.")] = 8088,
) -> None:
    """Serve the metastore's HTTP API, until Ctrl-C or SIGTERM.

    No other command needs this server. Requests need a bearer token: the value of ROLLFORWARD_API_TOKEN, or else the
    one generated in <home>/api-token.
    """
    import uvicorn

    from ops.alerts.webhook import alert_routes
    from ops.routes.query_routes import query_routes
    from ops.routes.table_routes import table_routes
    from pipelines.metastore.api import create_app

    settings = settings_of_here()
    settings.kafka_config()
    token, where = api_token(settings)
    app = create_app(settings, token, alert_routes(settings), table_routes(settings), query_routes(settings))
    with _listening(host, port) as listening:
        say(f"Metastore  {_url(listening)}  (docs at /docs, token in {where})")
        # On shutdown, finish requests in flight. If Kafka delays one longer, its client can look it up by idempotency
        # key.
        bound = int(settings.request_timeout_s) + 1
        server = uvicorn.Server(uvicorn.Config(app, log_level="warning", timeout_graceful_shutdown=bound))
        server.run(sockets=[listening])


@contextmanager
def _listening(host: str, port: int) -> Iterator[socket.socket]:
    """Open the listening socket, so that the printed address already accepts connections.

    Raises `InvalidConfig` on failure.
    """
    try:
        listening = socket.create_server((host, port), family=_family(host))
    except OSError as error:
        hint = "choose another address with --host and --port"
        raise InvalidConfig("cannot listen on this address", host=host, port=port, error=error, hint=hint) from error
    # Connections inherit it. asyncio does not set it on this socket's, and each answer would wait 40 ms for an ACK.
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with listening:
        yield listening


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def _url(listening: socket.socket) -> str:
    host, port = listening.getsockname()[:2]
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


def api_token(settings: Settings) -> tuple[str, str]:
    """The API token and its location: the environment, or an owner-only file in the home directory."""
    given = os.environ.get(TOKEN_VARIABLE, "")
    if given:
        return given, f"${TOKEN_VARIABLE}"
    path = settings.home / "api-token"
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    _create_token(path)
    return path.read_text(encoding="ascii").strip(), str(path)


def _create_token(path: Path) -> None:
    """Atomically create the token file, unless it exists."""
    temporary = path.with_name(f"{path.name}.{os.getpid()}.tmp")
    try:
        with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w") as file:
            file.write(secrets.token_urlsafe(32) + "\n")
        os.link(temporary, path)
    except FileExistsError:
        return
    finally:
        temporary.unlink(missing_ok=True)
