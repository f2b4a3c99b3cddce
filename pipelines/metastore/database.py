"""A service's database, which holds the metastore's projection and the drivers' reports.

It is SQLite by default, or any SQLAlchemy URL; SQLite and PostgreSQL are tested. Losing it loses history, metrics
and `trust_table.py`; definitions are rebuilt from the command log. The first process to open it runs the migrations in
`pipelines/migrations`, under a lock.

A long-lived process survives a temporary loss of the database. Connections to a restarted or demoted server, or to a
deleted file, are discarded, and `prepare` recreates the tables if the database comes back empty.
"""

import re
import sqlite3
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from sqlalchemy import Connection, Engine, Executable, create_engine, event, inspect, text
from sqlalchemy.engine import URL, ExceptionContext, make_url
from sqlalchemy.exc import ArgumentError, DisconnectionError, InvalidRequestError, NoSuchModuleError, SQLAlchemyError
from sqlalchemy.orm import DeclarativeBase, Session

from pipelines.config import libpq
from pipelines.config.postgres import DROP_SILENT_CLIENT, PRIMARY_ONLY
from pipelines.config.urls import ENCODE_HINT, has_login
from statestore.errors import Fault, FormatUnsupported, InvalidConfig, Unavailable
from statestore.runtime.clock import Deadline

# The newest migration. Compared first, because loading alembic would be most of a short command's time.
NEWEST = "0024"
_FIRST = "0001"
# Alembic's version table. A database has only one, whichever program created it.
_VERSION_TABLE = "alembic_version"
_OURS = re.compile(r"\d{4}")
# Stricter than SQLAlchemy, which ends a password at its first @ and reads the rest as host, database or query.
_SERVER_URL = re.compile(
    r"""[\w+]+://
    ([^:/]*(:[^@]*)?@)?               # login
    (\[[\w:.%]+\]|[\w.,%-]*)(:\d*)?   # host and port
    (/[^?@]*)?                        # database
    (\?([\w.-]+=[^&]*&?)*+)?          # options
    """,
    re.VERBOSE,
)
_URL_HINT = f"write postgresql+psycopg2://user:password@host:port/database or sqlite:///file; {ENCODE_HINT}"
_WRITES = "rollforward_writes"
# An arbitrary lock id, shared by all Rollforward processes that write to a PostgreSQL database.
_ADVISORY_LOCK = 7_305_112
# The server ends the session of a holder of that lock that sends nothing for the first time, as a suspended process does.
# A writer waits at most the second time for it. TCP probes cannot tell: the holder's kernel, or a pooler, answers them.
_LOCK_IDLE, _LOCK_WAIT = "15s", "60s"
_LIMIT_LOCK = text("""SELECT set_config(name, value, true)
FROM (VALUES ('idle_in_transaction_session_timeout', :idle), ('lock_timeout', :wait)) AS wanted (name, value)
WHERE current_setting(name, true) = '0'""")
# libpq settings that detect an unreachable host within 25 s, instead of TCP's default of about 15 minutes.
_POSTGRES = {
    "connect_timeout": 10,
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    "tcp_user_timeout": 20_000,
}
# How long a statement waits for another connection's lock.
_SQLITE_WAIT_S = 30
# The SQLSTATE of a write to a server that is read-only.
_READ_ONLY = "25006"
# The connections that `one_connection` holds, by engine and thread.
_held: dict[tuple[Engine, int], Connection] = {}


class Base(DeclarativeBase):
    """The base class of all Rollforward tables."""


def open_database(url: str) -> Engine:
    """An engine on a database that is migrated to the newest revision.

    Raises `FormatUnsupported` for a newer database, `InvalidConfig` for another program's, and as `engine_for` does.
    """
    engine = engine_for(url)
    try:
        prepare(engine)
    except BaseException:
        engine.dispose()
        raise
    return engine


def engine_for(url: str) -> Engine:
    """An engine that has not connected yet. Raises `InvalidConfig`, which never repeats the URL, for an unusable one."""
    try:
        return _engine(_parsed(url))
    except ModuleNotFoundError as error:
        hint = f"install {error.name}, or name an installed driver in metastore_url: postgresql+psycopg2://…"
        invalid = InvalidConfig("the database driver is not installed", driver=make_url(url).drivername, hint=hint)
    except NoSuchModuleError:
        invalid = InvalidConfig("metastore_url names an unknown kind of database", hint=_URL_HINT)
    except ArgumentError, InvalidRequestError, ValueError, TypeError:
        invalid = InvalidConfig("metastore_url is not a valid database URL", hint=_URL_HINT)
    # Raised outside the handler: the parser's error may quote the password.
    raise invalid


def with_own_pool(engine: Engine) -> Engine:
    """Another engine on the same database, whose user never waits for a connection of the first."""
    return _engine(engine.url)


def _parsed(url: str) -> URL:
    """Parse the URL.

    Raises `ValueError` if part of the login would be read as the host, port or database, which errors show.
    """
    parsed = make_url(url)
    if parsed.get_backend_name() == "sqlite":
        malformed = has_login(parsed.database or "")
    else:
        malformed = _SERVER_URL.fullmatch(url) is None or (parsed.port or 0) > 65_535
    if malformed:
        raise ValueError("malformed URL")
    return parsed


def _engine(url: URL) -> Engine:
    if url.get_backend_name() != "sqlite":
        # The ping replaces connections to a restarted server before they are used.
        engine = create_engine(url, connect_args=_connect_args(url), pool_pre_ping=True)
        if url.get_backend_name() == "postgresql":
            event.listen(engine, "do_connect", _ignore_script_variables)
            event.listen(engine, "connect", _prepare_postgres)
            event.listen(engine, "handle_error", _leave_demoted_server)
        return engine
    engine = create_engine(url, connect_args={"timeout": _SQLITE_WAIT_S})
    event.listen(engine, "connect", _prepare_sqlite)
    event.listen(engine, "begin", _begin_sqlite)
    if url.database:
        _watch_file(engine, Path(url.database))
    return engine


def prepare(engine: Engine) -> None:
    """Create or migrate the database's tables if needed. Raises an error if the database is unreachable or too new."""
    url = engine.url
    if url.get_backend_name() == "sqlite" and url.database:
        Path(url.database).parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    _migrate(engine)


def _connect_args(url: URL) -> dict[str, Any]:
    if url.get_backend_name() != "postgresql":
        return {}
    return {name: value for name, value in {**_POSTGRES, **PRIMARY_ONLY}.items() if name not in url.query}


def _ignore_script_variables(dialect: Any, _record: Any, arguments: Any, parameters: dict[str, Any]) -> Any:
    """Connect as if a script in this process had set no variable of libpq."""
    added = libpq.service_parameters(parameters) if dialect.driver.startswith("psycopg") else {}
    return dialect.connect(*arguments, **parameters, **added)


def _watch_file(engine: Engine, path: Path) -> None:
    """Make the engine discard connections to a SQLite file that was deleted or replaced, since no other process would
    see their writes.
    """

    def connected(_connection: Any, record: Any) -> None:
        record.info["file"] = _identity(path)

    def checked_out(_connection: Any, record: Any, _proxy: Any) -> None:
        if record.info["file"] != _identity(path):
            raise DisconnectionError(f"{path.name} is another file than before")

    event.listen(engine, "connect", connected)
    event.listen(engine, "checkout", checked_out)


def _identity(path: Path) -> tuple[int, int] | None:
    try:
        found = path.stat()
    except FileNotFoundError:
        return None
    return found.st_dev, found.st_ino


@contextmanager
def writing(engine: Engine) -> Iterator[Connection]:
    """A transaction that reads and then writes. Such transactions run one at a time.

    In SQLite, a transaction that has read does not wait for the write lock: it fails at once with "database is locked"
    if another connection writes or has committed since. So the lock is taken first. In PostgreSQL an advisory lock is
    used, because a row that does not exist yet cannot be locked.
    """
    with engine.connect().execution_options(**{_WRITES: True}) as connection, connection.begin():
        if engine.dialect.name == "postgresql":
            connection.execute(_LIMIT_LOCK, {"idle": _LOCK_IDLE, "wait": _LOCK_WAIT})
            connection.execute(text("SELECT pg_advisory_xact_lock(:lock)"), {"lock": _ADVISORY_LOCK})
        yield connection


@contextmanager
def one_connection(engine: Engine) -> Iterator[None]:
    """Make this thread's calls of `reading` and `execute_alone` share a PostgreSQL connection in autocommit mode.

    Each statement then takes one round trip, without a ping, BEGIN or ROLLBACK, and no lock is held between statements.
    """
    key = engine, threading.get_ident()
    if key in _held or engine.dialect.name != "postgresql":
        yield
        return
    with engine.connect() as connection:
        # Also applies after a reconnect, where a write would otherwise never be committed.
        event.listen(connection, "begin", lambda begun: _set_autocommit(begun, is_on=True))
        _held[key] = connection
        try:
            yield
        finally:
            del _held[key]
            if not connection.invalidated:
                _set_autocommit(connection, is_on=False)


def _set_autocommit(connection: Connection, *, is_on: bool) -> None:
    """Switch the driver's mode, which needs no server.

    SQLAlchemy's `isolation_level` is reset by a statement, whose failure is not raised as an `SQLAlchemyError`.
    """
    driver: Any = connection.connection.dbapi_connection
    driver.autocommit = is_on


def reading(engine: Engine) -> Session:
    """A session for reads only. Within `one_connection`, it uses that connection."""
    return Session(_held.get((engine, threading.get_ident()), engine))


def execute_alone(engine: Engine, statement: Executable, parameters: Mapping[str, Any] | None = None) -> int:
    """Run one SQL statement as its own transaction, and return the number of rows that it changed.

    PostgreSQL commits it without a further round trip, so a client that is then cut off holds no lock.
    """
    with one_connection(engine):
        if (held := _held.get((engine, threading.get_ident()))) is not None:
            return held.execute(statement, parameters).rowcount
        with engine.begin() as connection:
            return connection.execute(statement, parameters).rowcount


def unavailable(error: SQLAlchemyError) -> Unavailable:
    """Convert a database error to `Unavailable`, with the first line of its message."""
    said = str(getattr(error, "orig", None) or error).strip() or type(error).__name__
    hint = "check metastore_url, that the database is running, and that its disk is not full"
    return Unavailable(
        "the metastore database is unavailable", fault=Fault.UNREACHABLE.value, error=said.splitlines()[0], hint=hint
    )


def _prepare_postgres(connection: Any, _record: Any) -> None:
    # A silent holder of the advisory lock would block all writers.
    connection.cursor().execute(DROP_SILENT_CLIENT)
    connection.commit()


def _leave_demoted_server(context: ExceptionContext) -> None:
    """Discard all pooled connections when the server has become read-only. It would still answer their pings."""
    error = context.original_exception
    # The attributes of psycopg 2 and 3.
    if _READ_ONLY in (getattr(error, "pgcode", None), getattr(error, "sqlstate", None)):
        context.is_disconnect = True


def _prepare_sqlite(connection: Any, _record: Any) -> None:
    # The driver begins transactions only at the first write; `_begin_sqlite` does it instead.
    connection.isolation_level = None
    cursor = connection.cursor()
    _switch_to_wal(cursor)
    cursor.execute("PRAGMA synchronous=NORMAL")
    cursor.close()


def _switch_to_wal(cursor: sqlite3.Cursor) -> None:
    """On a new database this upgrades a read lock, for which SQLite never waits. So the waiting is done here."""
    deadline = Deadline(_SQLITE_WAIT_S)
    while True:
        try:
            cursor.execute("PRAGMA journal_mode=WAL")
            return
        except sqlite3.OperationalError as error:
            if not error.sqlite_errorname.startswith("SQLITE_BUSY") or deadline.has_passed:
                raise
        time.sleep(0.01)


def _begin_sqlite(connection: Connection) -> None:
    writes = connection.get_execution_options().get(_WRITES)
    connection.exec_driver_sql("BEGIN IMMEDIATE" if writes else "BEGIN")


def _version(connection: Connection) -> str | None:
    """The database's migration revision, or None if it is empty."""
    tables = inspect(connection).get_table_names()
    if _VERSION_TABLE in tables:
        found = str(connection.scalar(text(f"SELECT version_num FROM {_VERSION_TABLE}")))
        if not _OURS.fullmatch(found):
            # Dagster's storage keeps a table of this name as well.
            hint = "point metastore_url at a database that only Rollforward uses"
            raise InvalidConfig(
                "the metastore database belongs to another program", table=_VERSION_TABLE, found=found, hint=hint
            )
        return found
    # A database from before migrations existed has the first revision's tables, but no version table.
    return _FIRST if "drivers" in tables else None


def known_version(connection: Connection) -> str | None:
    """The database's migration revision, or None if it is empty. Raises `FormatUnsupported` if it is too new."""
    found = _version(connection)
    if found is not None and found > NEWEST:
        raise FormatUnsupported(
            "the metastore database was written by a newer Rollforward",
            found=found,
            newest=NEWEST,
            hint="upgrade Rollforward",
        )
    return found


def _migrate(engine: Engine) -> None:
    with engine.connect() as connection:
        if known_version(connection) == NEWEST:
            return
    from pipelines.metastore.migrations.upgrade import upgrade

    with writing(engine) as connection:
        found = _version(connection)
        if found != NEWEST:
            upgrade(connection, found)
