"""The limit on open files of a process that hosts tasks."""

import resource
from contextlib import suppress


def raise_open_files_limit() -> None:
    """Raise the soft limit on open files to the hard limit. A few dozen tasks use up the usual 1,024."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # Some systems report a hard limit that they do not grant.
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
