"""The HTTP client."""

from __future__ import annotations

import io
import os
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import pyarrow as pa
import requests
import urllib3

from rollforward.operations import Operation, Report
from rollforward.tls import OwnAuthority, certificate_problem

if TYPE_CHECKING:
    import pandas as pd

URL_VARIABLE, TOKEN_VARIABLE, CA_VARIABLE = "ROLLFORWARD_API_URL", "ROLLFORWARD_API_TOKEN", "ROLLFORWARD_API_CA"
DEFAULT_URL = "http://127.0.0.1:8088"
BATCH_METADATA = "rollforward.batch"
_POLL_S = 1.0


class RollforwardError(Exception):
    """The server refused a request or could not be reached. `status` is the HTTP status, or None without an answer."""

    def __init__(self, message: str, status: int | None = None) -> None:
        super().__init__(message)
        self.status = status

    @property
    def is_temporary(self) -> bool:
        """Whether the server, or a proxy in front of it, may answer the same request later."""
        return self.status in (None, 408, 429, 502, 503, 504)


class _Untrusted(RollforwardError):
    """The server's certificate was rejected, which waiting does not change."""

    @property
    def is_temporary(self) -> bool:
        return False


class OperationFailed(RollforwardError):
    """The `operation` has failed or was interrupted."""

    def __init__(self, operation: Operation) -> None:
        outcome = "was interrupted" if operation.state == "interrupted" else "has failed"
        super().__init__(f"the {operation.kind} of {operation.pipeline} {outcome}: {operation.error}", 200)
        self.operation = operation

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.operation,)


@dataclass(frozen=True)
class TableStream:
    """A table's rows as they arrive. All are of the committed batch `batch`, which is -1 before the first."""

    batch: int
    schema: pa.Schema
    batches: Iterator[pa.RecordBatch]

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        return self.batches


class Client:
    """`url`, `token` and `ca` default to ROLLFORWARD_API_URL, ROLLFORWARD_API_TOKEN and ROLLFORWARD_API_CA.

    `ca` is a PEM file with the authority of an https:// server's certificate. Without it, the public ones are trusted.

    `timeout_s` is the longest silence of the server. It reads a whole table before it sends the first row.

    The methods that begin an operation wait for its end, unless `wait` is False, and raise `OperationFailed`. They
    continue through an outage of the server of up to `outage_s`. A call with the `key` of an earlier one joins its operation.
    """

    def __init__(
        self,
        url: str | None = None,
        token: str | None = None,
        *,
        ca: str | os.PathLike[str] | None = None,
        timeout_s: float = 600,
        outage_s: float = 300,
    ) -> None:
        self.url = (url or os.environ.get(URL_VARIABLE) or DEFAULT_URL).rstrip("/")
        self._token = (token or os.environ.get(TOKEN_VARIABLE, "")).strip()
        self._ca = os.fspath(ca or os.environ.get(CA_VARIABLE, ""))
        self._timeout_s = timeout_s
        self._outage_s = outage_s
        if not self._token or not (self._token.isascii() and self._token.isprintable()):
            raise RollforwardError(f"no valid token: pass the server's token, or set {TOKEN_VARIABLE}")

    def pipelines(self) -> list[dict[str, Any]]:
        """The deployed pipelines, each with its `name` and `desired` state."""
        found: list[dict[str, Any]] = self.request("GET", "/pipelines").json()
        return found

    def tables(self, pipeline: str) -> list[dict[str, Any]]:
        """A pipeline's SQL tables, or its script's readable results, each with its `name`, `topic` and `columns`."""
        found: list[dict[str, Any]] = self.request("GET", f"/pipelines/{quote(pipeline, safe='')}/tables").json()
        return found

    def execute(self, statement: str, *, pipeline: str = "", yes: bool = False) -> dict[str, Any]:
        """Deploy SQL under the name `pipeline`, or run `RESUME name;`, `PAUSE name;` or `DROP PIPELINE name;`.

        A statement that drops a pipeline needs `yes`, because it deletes the state and the dead letters.
        """
        body = {"statement": statement, "pipeline": pipeline, **({"yes": True} if yes else {})}
        outcome: dict[str, Any] = self.request("POST", "/statements", json=body).json()
        return outcome

    @contextmanager
    def stream(self, pipeline: str, table: str) -> Iterator[TableStream]:
        """A table as Arrow record batches, without holding all of it in memory."""
        path = f"/pipelines/{quote(pipeline, safe='')}/tables/{quote(table, safe='')}/rows"
        with self.request("GET", path, stream=True) as response:
            response.raw.decode_content, response.raw.auto_close = True, False
            with _whole(table):
                reader = pa.ipc.open_stream(io.BufferedReader(response.raw))

            def batches() -> Iterator[pa.RecordBatch]:
                with _whole(table):
                    yield from reader

            yield TableStream(int(response.headers["Rollforward-Batch"]), reader.schema, batches())

    def read_arrow(self, pipeline: str, table: str) -> pa.Table:
        """A whole table. Its schema's metadata has the batch number under `rollforward.batch`."""
        with self.stream(pipeline, table) as rows:
            found = pa.Table.from_batches(list(rows), rows.schema)
            return found.replace_schema_metadata({BATCH_METADATA: str(rows.batch)})

    def read_pandas(self, pipeline: str, table: str) -> pd.DataFrame:
        """A whole table. Its `attrs` have the batch number under `rollforward.batch`."""
        found = self.read_arrow(pipeline, table)
        frame = found.to_pandas()
        frame.attrs[BATCH_METADATA] = int(found.schema.metadata[BATCH_METADATA.encode()])
        return frame

    def report(self, pipeline: str, query: str | None = None) -> Report:
        """The pipeline's health, and the last commit of each query or of this one."""
        path = f"/pipelines/{quote(pipeline, safe='')}/report"
        return Report.from_json(self.request("GET", path, params={"query": query}).json())

    def start(self, pipeline: str, *, key: str = "", wait: bool = True) -> Operation:
        """Start the pipeline. This succeeds once every query has made progress."""
        return self.begin(pipeline, {"kind": "start"}, key=key, wait=wait)

    def stop(self, pipeline: str, *, key: str = "", wait: bool = True) -> Operation:
        """Stop the pipeline after its current batch."""
        return self.begin(pipeline, {"kind": "stop"}, key=key, wait=wait)

    def snapshot(self, pipeline: str, *, key: str = "", wait: bool = True) -> Operation:
        """Take a snapshot of every task of a running pipeline."""
        return self.begin(pipeline, {"kind": "snapshot"}, key=key, wait=wait)

    def recover(self, pipeline: str, *, key: str = "", wait: bool = True) -> Operation:
        """Restart the pipeline from its last commit. This succeeds once every query has made progress."""
        return self.begin(pipeline, {"kind": "recover"}, key=key, wait=wait)

    def backfill(
        self,
        pipeline: str,
        start: datetime,
        end: datetime,
        *,
        query: str | None = None,
        all: bool = False,
        dry_run: bool = False,
        into: str = "",
        time_column: str = "",
        current_tables: bool = False,
        allow_differences: Sequence[str] = (),
        timeout_s: float = 3600,
        key: str = "",
        wait: bool = True,
    ) -> Operation:
        """Recompute the results from `start` up to `end`, as `rollforward backfill` does. Naive times are in UTC."""
        request: dict[str, Any] = {
            "kind": "backfill",
            "start": start.isoformat(),
            "end": end.isoformat(),
            "query": query,
            "all": all,
            "dry_run": dry_run,
            "into": into,
            "time_column": time_column,
            "current_tables": current_tables,
            "allow_differences": allow_differences,
            "timeout_s": timeout_s,
        }
        return self.begin(pipeline, request, key=key, wait=wait)

    def rewind(
        self,
        pipeline: str,
        *,
        at: datetime | None = None,
        before_revision: int | None = None,
        revert: bool = False,
        allow_repeats: bool = False,
        queries: Sequence[str] = (),
        allow_differences: Sequence[str] = (),
        downstream: bool = False,
        writes: Sequence[str] = (),
        allow_lost_edits: Sequence[str] = (),
        dry_run: bool = False,
        previewed_revision: int | None = None,
        previewed_plan: str = "",
        key: str = "",
        wait: bool = True,
    ) -> Operation:
        """Go back to a restore point, as `rollforward rewind --yes` does. A naive time is in UTC.

        With the `fingerprint` of a dry run's result as `previewed_plan`, it fails if its queries or effects now differ.
        That result's `revision` as `previewed_revision` covers only this pipeline's code, so it confirms no other pipeline.
        """
        request: dict[str, Any] = {
            "kind": "rewind",
            "at": at and at.isoformat(),
            "before_revision": before_revision,
            "revert": revert,
            "allow_repeats": allow_repeats,
            "queries": queries,
            "allow_differences": allow_differences,
            "downstream": downstream,
            "dry_run": dry_run,
            "previewed_revision": previewed_revision,
        }
        # A server of 0.8.0 rejects these fields.
        newer = {"previewed_plan": previewed_plan, "writes": writes, "allow_lost_edits": allow_lost_edits}
        request.update({name: value for name, value in newer.items() if value})
        return self.begin(pipeline, request, key=key, wait=wait)

    def revert(
        self,
        pipeline: str,
        *,
        to: int | None = None,
        keep_undelivered: bool = False,
        allow_differences: Sequence[str] = (),
        dry_run: bool = False,
        previewed_revision: int | None = None,
        key: str = "",
        wait: bool = True,
    ) -> Operation:
        """Deploy the code of the revision `to`, by default that of the previous one. See `rewind` for `previewed_revision`."""
        request: dict[str, Any] = {"kind": "revert", "to": to, "keep_undelivered": keep_undelivered, "dry_run": dry_run}
        if allow_differences:
            request["allow_differences"] = list(allow_differences)
        if previewed_revision is not None:
            request["previewed_revision"] = previewed_revision
        return self.begin(pipeline, request, key=key, wait=wait)

    def begin(self, pipeline: str, request: dict[str, Any], *, key: str = "", wait: bool = True) -> Operation:
        """Begin the operation that this body of `POST /pipelines/{name}/operations` describes."""
        path, headers = (
            f"/pipelines/{quote(pipeline, safe='')}/operations",
            {"Idempotency-Key": quote(key) or uuid.uuid4().hex},
        )
        operation = self._retried(
            lambda: Operation.from_json(self.request("POST", path, headers=headers, json=request).json())
        )
        return self.wait(operation) if wait else operation

    def operation(self, pipeline: str, id: str) -> Operation:
        """The operation's state now."""
        path = f"/pipelines/{quote(pipeline, safe='')}/operations/{quote(id, safe='')}"
        return Operation.from_json(self.request("GET", path).json())

    def wait(self, operation: Operation, on_progress: Callable[[str], None] = lambda _: None) -> Operation:
        """Wait until the operation has succeeded. `on_progress` gets each new text of its progress."""
        pipeline, id, shown = operation.pipeline, operation.id, ""
        while operation.is_running:
            if operation.progress != shown:
                on_progress(shown := operation.progress)
            time.sleep(_POLL_S)
            operation = self._retried(lambda: self.operation(pipeline, id))
        if not operation.has_succeeded:
            raise OperationFailed(operation)
        return operation

    def _retried(self, call: Callable[[], Operation]) -> Operation:
        deadline = time.monotonic() + self._outage_s
        while True:
            try:
                return call()
            except RollforwardError as error:
                if not error.is_temporary or time.monotonic() >= deadline:
                    raise
            time.sleep(_POLL_S)

    def request(self, method: str, path: str, **options: Any) -> requests.Response:
        """Call any route of the API. `options` are those of `requests`. Raises `RollforwardError` unless it succeeds."""
        headers = {**options.pop("headers", {}), "Authorization": f"Bearer {self._token}"}
        try:
            with requests.Session() as session:
                if self._ca and self._has_tls:
                    session.mount("https://", self._authority())
                    # Otherwise requests would add the public authorities, or those of REQUESTS_CA_BUNDLE.
                    options["verify"] = self._ca
                response = session.request(method, self.url + path, headers=headers, timeout=self._timeout_s, **options)
        except requests.RequestException as error:
            raise self._no_answer(error) from None
        if response.ok:
            return response
        try:
            problem = response.json()["error"]
            message = "; ".join(filter(None, (problem["message"], problem["hint"])))
        except (ValueError, KeyError, TypeError):
            message = f"the server answered {response.status_code} {response.reason}"
        raise RollforwardError(message, response.status_code)

    @property
    def _has_tls(self) -> bool:
        return self.url.lower().startswith("https://")

    def _authority(self) -> OwnAuthority:
        try:
            return OwnAuthority(self._ca)
        except OSError as error:
            # The value is not shown, because it may be the content of a key file.
            raise _Untrusted(f"`ca` or {CA_VARIABLE} must name a PEM file with a CA ({error.strerror})") from None

    def _no_answer(self, error: requests.RequestException) -> RollforwardError:
        host = self.url.rpartition("@")[2]
        if problem := certificate_problem(error):
            hint = f"use a name that it is valid for, and give its CA's file as `ca` or in {CA_VARIABLE}"
            return _Untrusted(f"the certificate of {host} is not trusted ({problem}): {hint}")
        scheme = "If it has no TLS, use http://" if self._has_tls else "If it has TLS, use https://"
        return RollforwardError(
            f"no answer from {host} ({type(error).__name__}): is `rollforward serve` running? {scheme}"
        )


@contextmanager
def _whole(table: str) -> Iterator[None]:
    try:
        yield
    except (OSError, pa.ArrowException, urllib3.exceptions.HTTPError) as error:
        raise RollforwardError(f"the rows of {table} broke off; see the server's log: {error}") from error
