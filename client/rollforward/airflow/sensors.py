"""The sensor that waits until a query's sink has a complete range of event time."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from airflow.sdk import BaseSensorOperator, conf
from airflow.sdk.exceptions import AirflowFailException, AirflowSensorTimeout, AirflowSkipException, AirflowTaskTimeout

from rollforward.airflow import DEFAULT_CONNECTION
from rollforward.airflow.hooks import RollforwardHook
from rollforward.airflow.triggers import RollforwardWatermarkTrigger, watermark_wait
from rollforward.client import RollforwardError

if TYPE_CHECKING:
    from airflow.sdk import Context

# No retry of the task would change these answers.
_REJECTIONS = (400, 401, 403, 404)


class RollforwardWatermarkSensor(BaseSensorOperator):
    """Waits until the query's watermark has passed the end of the run's data interval, and its sink has the rows."""

    template_fields: Sequence[str] = ("pipeline", "query", "rollforward_conn_id")

    def __init__(
        self,
        *,
        pipeline: str,
        query: str,
        rollforward_conn_id: str = DEFAULT_CONNECTION,
        deferrable: bool = conf.getboolean("operators", "default_deferrable", fallback=False),
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        self.pipeline = pipeline
        self.query = query
        self.rollforward_conn_id = rollforward_conn_id
        self.deferrable = deferrable

    def poke(self, context: Context) -> bool:
        client = RollforwardHook(self.rollforward_conn_id).get_conn()
        try:
            reason = watermark_wait(client, self.pipeline, self.query, _interval_end(context))
        except RollforwardError as error:
            if error.status in _REJECTIONS:
                raise AirflowFailException(str(error)) from None
            if not error.is_temporary:
                raise
            reason = str(error)
        if reason:
            self.log.info("Waiting: %s", reason)
        return not reason

    def execute(self, context: Context) -> None:
        if not self.deferrable:
            super().execute(context)
            return
        try:
            until = _interval_end(context).isoformat()
        except AirflowFailException as error:
            if self.soft_fail or self.never_fail:
                raise AirflowSkipException(str(error)) from error
            raise
        trigger = RollforwardWatermarkTrigger(
            self.pipeline, self.query, until, self.rollforward_conn_id, self.poke_interval
        )
        self.defer(trigger=trigger, method_name="execute_complete", timeout=self._longest_wait())

    def _longest_wait(self) -> timedelta:
        """Airflow does not apply `execution_timeout` while a task is deferred."""
        timeout = timedelta(seconds=self.timeout)
        return min(timeout, self.execution_timeout or timeout)

    def resume_execution(self, next_method: str, next_kwargs: dict[str, Any] | None, context: Context) -> Any:
        """End as a sensor that pokes would. The base class applies `soft_fail` and `never_fail` to Airflow's errors."""
        try:
            return super().resume_execution(next_method, next_kwargs, context)
        except AirflowSensorTimeout as error:
            if self._longest_wait() == timedelta(seconds=self.timeout):
                raise
            # Unlike the sensor's own timeout, this one allows a retry.
            raise AirflowTaskTimeout(f"the execution_timeout of {self.execution_timeout} has passed") from error
        except RollforwardError as error:
            if self.never_fail:
                raise AirflowSkipException(str(error)) from error
            raise

    def execute_complete(self, context: Context, event: dict[str, Any]) -> None:
        if event.get("status") in _REJECTIONS:
            raise AirflowFailException(event["error"])
        if "error" in event:
            raise RollforwardError(event["error"], event["status"])


def _interval_end(context: Context) -> datetime:
    end: datetime | None = context["dag_run"].data_interval_end
    if end is None:
        raise AirflowFailException(
            "this run has no data interval, so there is no time to wait for; give it a logical date"
        )
    return end
