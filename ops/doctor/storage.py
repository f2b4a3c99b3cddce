"""Checks the snapshot storage with a probe object."""

from __future__ import annotations

import secrets
from collections.abc import Iterator

from ops.doctor.finding import Finding, error, from_error, ok, warning
from pipelines.config.settings import Settings
from statestore.errors import RollforwardError
from statestore.objects.open import open_objects


def storage(settings: Settings) -> Iterator[Finding]:
    """Write a probe object, check that a second conditional write is rejected, read it back, and delete it."""
    try:
        config = settings.snapshot_config()
    except RollforwardError as raised:
        yield from_error("snapshots", raised)
        return
    if config is None:
        yield warning(
            "snapshots",
            "turned off, so losing the disk means replaying the whole changelog",
            'remove snapshot_url = "off"',
        )
        return
    key, body = f"doctor/{secrets.token_hex(8)}", b"a probe of rollforward doctor"
    url = config.objects.url
    try:
        objects = open_objects(config.objects)
        try:
            first, second = objects.put_if_absent(key, body), objects.put_if_absent(key, b"other")
            same = objects.get(key) == body
            objects.delete([key])
        finally:
            objects.close()
    except (RollforwardError, OSError) as raised:
        yield from_error(f"snapshots at {url}", raised)
        return
    if not (first and same) or second:
        fix = "use storage with conditional writes (If-None-Match), or two writers can overwrite each other"
        yield error("snapshots", f"{url} overwrote an existing object on a conditional write", fix)
    else:
        yield ok("snapshots", f"{url} accepts writes, reads and deletes")
