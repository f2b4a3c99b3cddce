"""Triggers, which poll the server from Airflow's triggerer. They keep polling through its outages."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import asdict
from datetime import datetime
from typing import Any

from airflow.triggers.base import BaseEventTrigger, BaseTrigger, TriggerEvent

from rollforward.airflow import DEFAULT_CONNECTION
from rollforward.airflow.hooks import RollforwardHook
from rollforward.client import Client, RollforwardError

_OPERATION_POLL_S = 2.0


def watermark_wait(client: Client, pipeline: str, query: str, until: datetime) -> str:
    """What the query's sink still lacks of the event time up to `until`, in words; empty if nothing."""
    report = client.report(pipeline, query)
    (found,) = report.queries
    if found.has_watermark is False:
        raise RollforwardError(f"{found.query} of {pipeline} has no watermark, so no time is ever complete", 400)
    if found.complete_until is not None and found.complete_until > until:
        return ""
    state = found.waits_for or f"it is complete only up to {found.complete_until}"
    return f"{found.query} has not passed {until}: {state}. The pipeline is {report.headline.lower()}."


class _Polling(BaseTrigger):
    """`fields` are the constructor's arguments."""

    fields: tuple[str, ...] = ()
    _shown = ""

    def serialize(self) -> tuple[str, dict[str, Any]]:
        return f"{type(self).__module__}.{type(self).__qualname__}", {name: getattr(self, name) for name in self.fields}

    def show(self, text: str) -> None:
        """Log the text, unless it is the same as at the last poll."""
        if text and text != self._shown:
            self.log.info("%s", text)
        self._shown = text


class _Deferred(_Polling):
    """Fires once, with the result of `poll` or with an `error` and its `status` if that is no outage."""

    rollforward_conn_id: str
    poke_interval = _OPERATION_POLL_S

    def poll(self, client: Client) -> dict[str, Any] | None:
        """The event, or None to go on. It runs in a thread."""
        raise NotImplementedError

    async def run(self) -> AsyncIterator[TriggerEvent]:
        client = await RollforwardHook(self.rollforward_conn_id).aget_conn()
        while True:
            try:
                event = await asyncio.to_thread(self.poll, client)
            except RollforwardError as error:
                self.show(str(error))
                event = None if error.is_temporary else {"error": str(error), "status": error.status}
            if event is not None:
                yield TriggerEvent(event)
                return
            await asyncio.sleep(self.poke_interval)


class RollforwardOperationTrigger(_Deferred):
    """Fires when the operation has ended."""

    fields = ("pipeline", "operation", "rollforward_conn_id")

    def __init__(self, pipeline: str, operation: str, rollforward_conn_id: str = DEFAULT_CONNECTION) -> None:
        super().__init__()
        self.pipeline = pipeline
        self.operation = operation
        self.rollforward_conn_id = rollforward_conn_id

    def poll(self, client: Client) -> dict[str, Any] | None:
        operation = client.operation(self.pipeline, self.operation)
        self.show(operation.progress)
        return None if operation.is_running else {"operation": asdict(operation)}


class RollforwardWatermarkTrigger(_Deferred):
    """Fires when the query's sink is complete beyond `until`, a time in ISO format."""

    fields = ("pipeline", "query", "until", "rollforward_conn_id", "poke_interval")

    def __init__(
        self,
        pipeline: str,
        query: str,
        until: str,
        rollforward_conn_id: str = DEFAULT_CONNECTION,
        poke_interval: float = 60,
    ) -> None:
        super().__init__()
        self.pipeline = pipeline
        self.query = query
        self.until = until
        self.rollforward_conn_id = rollforward_conn_id
        self.poke_interval = poke_interval

    def poll(self, client: Client) -> dict[str, Any] | None:
        reason = watermark_wait(client, self.pipeline, self.query, datetime.fromisoformat(self.until))
        self.show(reason)
        return None if reason else {}


class RollforwardCommitTrigger(_Polling, BaseEventTrigger):
    """For an `AssetWatcher`: fires when the query has a new commit, at most once per `poke_interval` seconds.

    Commits between two polls make one event. The last one is kept in each asset's state, so it outlives the triggerer.
    Airflow merges triggers with equal arguments, and gives every event to all their assets.
    """

    fields = ("pipeline", "query", "rollforward_conn_id", "poke_interval")

    def __init__(
        self, pipeline: str, query: str, rollforward_conn_id: str = DEFAULT_CONNECTION, poke_interval: float = 60
    ) -> None:
        super().__init__()
        if poke_interval < 1:
            raise ValueError("poke_interval must be at least one second")
        self.pipeline = pipeline
        self.query = query
        self.rollforward_conn_id = rollforward_conn_id
        self.poke_interval = poke_interval

    async def run(self) -> AsyncIterator[TriggerEvent]:
        key = f"rollforward.{self.rollforward_conn_id}.{self.pipeline}.{self.query}"
        stores = self._state_stores()
        # The stores of Airflow 3.3 have no asynchronous methods.
        cursors = {await asyncio.to_thread(store.get, key) for store in stores}
        while True:
            try:
                # This runs for months, during which the token may change.
                client = await RollforwardHook(self.rollforward_conn_id).aget_conn()
                report = await asyncio.to_thread(client.report, self.pipeline, self.query)
            except RollforwardError as error:
                self.log.error("Cannot read the commits of %s: %s", self.pipeline, error)
            else:
                (found,) = report.queries
                if found.commit is not None and cursors != {found.commit}:
                    watermark = found.watermark and found.watermark.isoformat()
                    yield TriggerEvent(
                        {
                            "pipeline": report.pipeline,
                            "query": found.query,
                            "batch": found.batch,
                            "watermark": watermark,
                        }
                    )
                    # Airflow stores the event a moment later. A crash before then must repeat it, and not lose it.
                    await asyncio.sleep(self.poke_interval)
                    for store in stores:
                        await asyncio.to_thread(store.set, key, found.commit)
                    cursors = {found.commit}
                    continue
            await asyncio.sleep(self.poke_interval)

    def _state_stores(self) -> list[Any]:
        """The state store of each asset that this trigger watches."""
        # Airflow has no public list of them. Should this one go, its public methods still serve a single asset.
        by_name = getattr(self.asset_state_store, "_by_name", None)
        return list(by_name.values()) if by_name else [self.asset_state_store]
