"""Probes the dependencies of this machine's drivers.

A driver's error does not always name an outage: it may come from Spark's own clients, and on a full disk a driver may
leave no error at all.
"""

import os
from concurrent.futures import wait
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from pipelines.config.settings import Settings
from pipelines.spark.background import run_in_background
from statestore.errors import fault_of, text_of

_TIMEOUT_S = 5.0
# A driver that fails on a full disk frees its temporary files, so a little space is no proof of room.
_FREE_BYTES_MIN = 64 << 20


def find_outage(settings: Settings) -> str:
    """Describe a full disk, or why Kafka or the snapshot storage cannot be used. Empty if all of them work."""
    if (folder := full_disk(settings)) is not None:
        return f"disk is full folder=`{folder}`"
    probes = {
        "kafka": run_in_background("probe", partial(_ask_kafka, settings)),
        "object storage": run_in_background("probe", partial(_ask_storage, settings)),
    }
    wait(probes.values(), _TIMEOUT_S)
    for name, probe in probes.items():
        if not probe.done():
            return f"a probe of {name} timed out"
        if (error := probe.exception()) is not None and fault_of(error) is not None:
            return text_of(error)
    return ""


def full_disk(settings: Settings) -> Path | None:
    """One of this machine's folders for drivers whose disk is full, if there is one."""
    return next(filter(_is_full, (settings.home, settings.states, Path(os.environ.get("TMPDIR", "/tmp")))), None)


def _is_full(folder: Path) -> bool:
    with suppress(OSError):
        disk = os.statvfs(folder)
        return disk.f_bavail * disk.f_frsize < _FREE_BYTES_MIN or (disk.f_files > 0 and disk.f_favail == 0)
    return False


# Loading Dagster's definitions must not import the Kafka and S3 clients.


def _ask_kafka(settings: Settings) -> None:
    from statestore.kafka.admin import Admin

    Admin(settings.kafka_config()).check()


def _ask_storage(settings: Settings) -> None:
    from statestore.objects.open import open_objects

    if (config := settings.snapshot_config()) is not None:
        with closing(open_objects(config.objects)) as objects:
            next(objects.list("doctor/"), None)
