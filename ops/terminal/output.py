"""Everything that the commands print goes through here: results on stdout, progress and errors on stderr.

Text is never interpreted. Brackets, `:name:` and backslashes are printed as they are. A character that a terminal would
act on is shown as its escape (`\\x1b`); in JSON it is a `\\u001b` escape, so the value is unchanged.
"""

import re
import sys
import time
from base64 import b64encode
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime
from decimal import Decimal
from json import dumps
from typing import TYPE_CHECKING, Any, TextIO

import structlog
import typer
from rich import box
from rich.cells import cell_len
from rich.console import Console
from rich.status import Status
from rich.table import Table
from rich.text import Text

from pipelines.formats.json.row_writer import dump
from statestore.errors import InvalidInput
from statestore.runtime import logs

if TYPE_CHECKING:
    from ops.machine.environment import Progress

# Control characters except tab and newline, line separators, characters that reorder a line, and lone surrogates.
_UNSAFE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
_NOT_ASCII = re.compile("[^\x00-\x7e]")
# A pipe feeds a program or a log, where a value must stay on one line. Longer cells fold, since every row is padded to
# the longest.
_PIPE_CELL_WIDTH = 2_000
# A table that would squeeze a column below this overflows the terminal instead.
_COLUMN_WIDTH_MIN = 8
_shown_status: ContextVar[Status | None] = ContextVar("status", default=None)
_COLUMN_GAP = 3


def printable(text: str) -> str:
    """The text with every character that a terminal would act on, except tab and newline, written as its escape."""
    return _UNSAFE.sub(lambda found: ascii(found[0])[1:-1], text)


def _encodable(text: str, stream: TextIO) -> str:
    encoding = stream.encoding or "utf-8"
    return text.encode(encoding, "backslashreplace").decode(encoding)


def styled(text: str, style: str = "") -> Text:
    """The text with a style of the `rich` library, for printing. It is never interpreted as markup."""
    return Text(_encodable(printable(text), sys.stdout), style=style)


def _console(*, stderr: bool = False, width: int | None = None) -> Console:
    return Console(stderr=stderr, width=width, markup=False, emoji=False, highlight=False)


def out() -> Console:
    """A console on stdout that interprets neither markup nor emoji codes."""
    console = _console()
    return console if console.is_terminal else _console(width=_PIPE_CELL_WIDTH)


def say(text: str = "", *, end: str = "\n") -> None:
    """Print a line on stdout."""
    print(_encodable(printable(text), sys.stdout), end=end, flush=True)


def note(text: str) -> None:
    """Print a line on stderr."""
    print(_encodable(printable(text), sys.stderr), file=sys.stderr, flush=True)


def hint(text: str) -> None:
    """Print a hint on stderr, unless it is empty."""
    if text:
        note(f"hint: {text}")


def show(*parts: Text | str) -> None:
    """Print a line on stdout, some parts of which are `styled`."""
    out().print(Text.assemble(*(styled(part) if isinstance(part, str) else part for part in parts)), soft_wrap=True)


def answer(value: Any) -> None:
    """Print one JSON value on a line of stdout. Column values have the form that they have in result topics."""
    text = dump(value)
    escaped = _UNSAFE if (sys.stdout.encoding or "utf-8").lower().startswith("utf") else _NOT_ASCII
    # Such characters occur only inside JSON strings.
    print(escaped.sub(lambda found: _json_escape(found[0]), text), flush=True)


def _json_escape(character: str) -> str:
    return "\\u007f" if character == "\x7f" else dumps(character)[1:-1]


def table(
    headers: Sequence[str], rows: Iterable[Sequence[object]], *, thousands: bool = True, paged: bool = False
) -> None:
    """Print rows as a table on stdout, without dropping a character. `paged` uses the terminal's pager."""
    console, shown = out(), grid(headers, rows, thousands=thousands)
    widths = [_width([column.header, *column.cells]) for column in shown.columns]
    least = _COLUMN_WIDTH_MIN if console.is_terminal else _PIPE_CELL_WIDTH
    needed = sum(min(width, least) + _COLUMN_GAP for width in widths)
    if needed > console.width:
        console = _console(width=needed)
    if paged:
        with console.pager(styles=True):
            console.print(shown)
    else:
        console.print(shown)


def _width(cells: Iterable[object]) -> int:
    return max(1, *(cell_len(line) for cell in cells for line in str(cell).split("\n")))


def grid(headers: Sequence[str], rows: Iterable[Sequence[object]], *, thousands: bool = True) -> Table:
    """Build a terminal table from headers and rows. None is a dash, and columns with numbers are right-aligned.

    Turn `thousands` off for users' data: integers then have no separators, and an empty string is not a dash.
    """
    values = [list(row) for row in rows]
    shown = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    for number, header in enumerate(headers):
        numeric = any(isinstance(row[number], int | float | Decimal) for row in values)
        shown.add_column(
            _cell(header, thousands=False),
            justify="right" if numeric else "left",
            overflow="fold",
            max_width=_PIPE_CELL_WIDTH,
        )
    for row in values:
        shown.add_row(*(_cell(value, thousands=thousands) for value in row))
    return shown


def _cell(value: object, *, thousands: bool) -> Text:
    # In a table a tab would look like padding.
    return value if isinstance(value, Text) else styled(_cell_text(value, thousands).replace("\t", "\\t"))


def _cell_text(value: object, thousands: bool) -> str:
    match value:
        case None:
            return "-"
        case "":
            return "-" if thousands else ""
        case bool():
            return "yes" if value else "no"
        case int() if thousands:
            return f"{value:,}"
        case bytes():
            return b64encode(value).decode()
        case Decimal() | list() | dict():
            return dump(value)
    return str(value)


def confirm(question: str) -> None:
    """Ask on stderr. Raises `typer.Abort` unless the answer is yes."""
    typer.confirm(printable(question), abort=True, err=True)


def confirm_loss(question: str) -> None:
    """Like `confirm`, but raises `InvalidInput` without a terminal, where stdin may be meant for another program."""
    if sys.stdin is None or not sys.stdin.isatty():
        raise InvalidInput("there is no terminal at which to ask for confirmation", hint="to accept this, add --yes")
    confirm(question)


def log_to_stderr() -> None:
    """Send this process's log to stderr, in a human-readable format."""

    def escaped(_logger: object, _level: str, event: dict[str, Any]) -> dict[str, Any]:
        return {name: printable(value) if isinstance(value, str) else value for name, value in event.items()}

    # The default formatter of tracebacks prints local variables, which may be secrets.
    renderer = structlog.dev.ConsoleRenderer(
        colors=sys.stderr.isatty(), exception_formatter=structlog.dev.plain_traceback
    )
    logs.to_stderr(escaped, renderer)


def counted(number: int, noun: str) -> str:
    """A number with its noun: `1 error`, `2 errors`."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def duration(seconds: float | None) -> str:
    """Format a duration as `12 s`, `3 min` or `2 h 5 min`, and None as a dash."""
    if seconds is None:
        return "-"
    minutes = int(seconds // 60)
    if minutes == 0:
        return f"{seconds:.0f} s"
    return f"{minutes} min" if minutes < 60 else f"{minutes // 60} h {minutes % 60} min"


def size(count: int) -> str:
    """Format a number of bytes as `512 B` or `3.4 MB`."""
    scaled = float(count)
    for unit in ("B", "kB", "MB", "GB"):
        if scaled < 1000:
            return f"{scaled:.0f} {unit}" if unit == "B" else f"{scaled:.1f} {unit}"
        scaled /= 1000
    return f"{scaled:.1f} TB"


def timestamp(time_ms: int | None) -> str | None:
    """Milliseconds since the epoch as a UTC time. A time outside the years 1 to 9999 stays a number."""
    if time_ms is None:
        return None
    try:
        return datetime.fromtimestamp(time_ms // 1000, UTC).strftime("%Y-%m-%d %H:%M:%S")
    except ValueError, OverflowError, OSError:
        return f"{time_ms} ms"


@contextmanager
def progress_paused() -> Iterator[None]:
    """Hide the line of `progress` on a terminal, so that the block can print and ask."""
    if (status := _shown_status.get()) is not None:
        status.stop()
    yield
    if status is not None:
        status.start()


@contextmanager
def progress(title: str) -> Iterator[Progress]:
    """Yield a function of (step, detail) that shows progress: it updates one line on a terminal, and appends a line
    anywhere else.
    """
    console = _console(stderr=True)
    if console.is_terminal:
        with console.status(styled(title)) as status, _shown_status.set(status):
            yield lambda step, detail: status.update(styled(f"{title} ") + styled(f"{step}: {detail}", "dim"))
        return
    started, last = time.monotonic(), ""

    def line(step: str, detail: str) -> None:
        nonlocal last
        text = f"{step}: {detail}"
        if text != last:
            note(f"{time.monotonic() - started:6.1f} s  {text}")
        last = text

    yield line
