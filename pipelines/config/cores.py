"""The number of cores that the settings give Spark."""

from __future__ import annotations

import re

from pipelines.config.settings import Settings

_LOCAL = re.compile(r"local(?:\[(\d+|\*)(?:\s*,\s*\d+)?\])?")


def spark_cores(settings: Settings, machine: int | None) -> int:
    """How many Spark tasks a driver with these settings runs at once; 0 if they do not say.

    `machine` is the number of cores of the driver's machine, if that is known.
    """
    if local := _LOCAL.fullmatch(settings.spark_master):
        threads = machine or 0 if local[1] == "*" else int(local[1] or 1)
        return min(threads, machine or threads)

    def number(option: str, default: int = 0) -> int:
        value = settings.spark_conf.get(f"spark.{option}", "").strip()
        return int(value) if value.isdecimal() else default

    return number("cores.max") or number("executor.instances") * number("executor.cores", 1)
