"""Runs a pipeline in this process, with the driver for its kind: SQL or script."""

from __future__ import annotations

import time
from typing import Any

from pipelines.config.settings import Settings
from pipelines.driver.pipeline import PipelineDriver, cpu_seconds
from pipelines.metastore.embedded import refresh
from pipelines.metastore.registry import Registry


def run_pipeline(name: str, settings: Settings, *, until_end: bool) -> dict[str, Any]:
    """Run the pipeline in this process, and return a summary of the run.

    Raises the error that ended it early, if any.
    """
    registry = Registry(settings.metastore)
    refresh(settings)
    row, kind = registry.pipeline(name), PipelineDriver
    if row.script is not None:
        # A subclass, with imports that a SQL pipeline does not need.
        from pipelines.scripts.driver import ScriptDriver

        kind = ScriptDriver
    driver = kind(row, settings, registry, until_end=until_end)
    driver.signals.listen()
    started = time.monotonic()
    try:
        driver.run()
    finally:
        registry.close()
    seconds = time.monotonic() - started
    totals = driver.totals
    return {
        "pipeline": name,
        "records": totals.records,
        "dead_letters": totals.dead_letters,
        "late_records": totals.late_records,
        "seconds": round(seconds, 3),
        "records_per_s": round(totals.records / seconds, 1),
        "batches": totals.batches,
        "cpu_seconds": round(cpu_seconds(), 3),
    }
