"""Renders the status page. The template escapes every value, and the response forbids outside resources, and any script but its own."""

import math
import threading
import time
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from hashlib import sha256
from importlib.resources import files

import structlog
from jinja2 import Environment, PackageLoader, StrictUndefined
from sqlalchemy.exc import SQLAlchemyError
from starlette.responses import HTMLResponse

from infra.stack import Stack
from ops.machine.environment import settings_now
from ops.observability.reaches import Reaches
from ops.observability.report_text import further_causes, timeline
from ops.status_page.causes import public_cause, short_cause
from ops.status_page.history import Window
from ops.status_page.rows import PipelineRow, read_rows
from ops.status_page.snapshot_times import SnapshotTimes
from ops.terminal.output import counted, duration, printable, size, timestamp
from pipelines.config.settings import Settings, load_settings
from pipelines.metastore.database import unavailable
from pipelines.metastore.registry import ROWS_KEPT, Registry

log = structlog.get_logger()
# All requests within this time share one reading of Kafka and the database.
REUSE_S = 3.0
_SCRIPT = files(__package__).joinpath("templates", "refresh.js").read_text(encoding="utf-8")
_SCRIPT_HASH = b64encode(sha256(_SCRIPT.encode()).digest()).decode()
_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; img-src data:; "
    f"connect-src 'self'; script-src 'sha256-{_SCRIPT_HASH}'",
    "Referrer-Policy": "no-referrer",
}
_DATABASE_DOWN = "The metastore's database is unavailable, so the state of the pipelines is unknown."
_UNREADABLE = "The state of the pipelines could not be read. Run `rollforward status`, or see this server's log."
_DAEMON_DOWN = "Dagster's daemon is not running, so its sensors and schedules have stopped. Run `rollforward up`."


def compact(number: float) -> str:
    """A number in at most three significant digits: `0.4`, `87`, `12.3k` or `4M`."""
    if number < 1:
        return f"{number:.1g}"
    for unit in ("", "k", "M", "G"):
        if number < 999.5:
            return f"{number:.3g}{unit}"
        number /= 1000
    return f"{number:,.0f}T"


_TEMPLATES = Environment(
    loader=PackageLoader(__package__, "templates"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
_TEMPLATES.filters.update(
    compact=compact, counted=counted, duration=duration, size=size, printable=printable, timeline=timeline
)


def render(
    window: Window | None,
    rows: Sequence[PipelineRow],
    *,
    shows_errors: bool,
    dagster_url: str | None = None,
    alert: str = "",
) -> HTMLResponse:
    """The page. Without a `window`, the pipelines could not be read: it shows only `alert`, and has the status 503.

    `dagster_url` is empty for the same server, and None for no links.
    """
    html = _TEMPLATES.get_template("page.html").render(
        window=window,
        rows=rows,
        counts=Counter(row.verdict.health.value for row in rows),
        shows_errors=shows_errors,
        cause_of=short_cause if shows_errors else public_cause,
        dagster=dagster_url and dagster_url.rstrip("/"),
        alert=alert,
        updated=timestamp(int(1000 * (time.time() if window is None else window.end))),
        rows_kept=ROWS_KEPT,
        further_causes=further_causes,
        script=_SCRIPT,
    )
    # A user's text may hold a lone surrogate, which UTF-8 cannot encode.
    return HTMLResponse(html.encode(errors="backslashreplace"), 503 if window is None else 200, _HEADERS)


class StatusPage:
    """Answers requests for the page, from any thread. `settings` is called for each reading."""

    def __init__(self, settings: Callable[[], Settings]) -> None:
        self._settings = settings
        self._snapshots = SnapshotTimes()
        self._reaches = Reaches()
        self._lock = threading.Lock()
        self._read_at = -math.inf
        self._reading: tuple[Window | None, list[PipelineRow], str] = (None, [], "")

    def response(self, *, shows_errors: bool, dagster_url: str | None, alert: str = "") -> HTMLResponse:
        """The current page. A failure is logged, and the page names it without the exception's text."""
        with self._lock:
            if time.monotonic() - self._read_at >= REUSE_S:
                self._reading = self._read()
                self._read_at = time.monotonic()
            window, rows, failure = self._reading
        return render(window, rows, shows_errors=shows_errors, dagster_url=dagster_url, alert=failure or alert)

    def _read(self) -> tuple[Window | None, list[PipelineRow], str]:
        try:
            settings = self._settings()
            with closing(Registry(settings.metastore)) as registry:
                return *read_rows(settings, registry, self._snapshots, self._reaches), ""
        except SQLAlchemyError as error:
            log.warning("could not read the pipelines' status", error=str(unavailable(error)))
            return None, [], _DATABASE_DOWN
        except Exception:  # An error page of the server would not reload itself.
            log.exception("could not read the pipelines' status")
            return None, [], _UNREADABLE


_LOCAL = StatusPage(settings_now)


def in_dagster() -> HTMLResponse:
    """The page at the root of the local stack's Dagster webserver, whose users can read all errors anyway."""
    alert = "" if Stack(load_settings().home).runs_dagster() else _DAEMON_DOWN
    return _LOCAL.response(shows_errors=True, dagster_url="", alert=alert)
