"""One-time work that makes drivers start faster: compile the Numba loops and make the JVM's class archive.

`python -m ops.machine.warm_up` does what is missing. It is optional: without it, the first process that needs a
loop compiles it for all others. With `--delta` it also downloads Delta, and makes the archive for scripts that use it.
Otherwise the first start of such a script has that made in the background.
"""

import argparse
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from infra.errors import StackBusy
from infra.files import file_lock
from infra.jars import default_cache
from infra.java import find_java
from pipelines.config.settings import Settings, load_settings
from pipelines.host.child_environment import child_environment
from pipelines.spark.class_archive import (
    archive_exists,
    archive_path,
    delta_archive_path,
    make_archive,
    remove_outdated,
)

_LOCK_TIMEOUT_S = 900.0
_LOWEST_PRIORITY = 19
_BACKGROUND_FLAG = "--background"


def cached_archive(settings: Settings) -> Path:
    """Where the cache keeps the class archive for the Java of these settings."""
    return archive_path(settings, default_cache() / "classes")


def lacks_archive(settings: Settings) -> bool:
    """Whether the JVM's class data sharing archive, which speeds up its start, is not yet made.

    False if the settings name an archive of their own.
    """
    return settings.class_archive is None and not archive_exists(cached_archive(settings))


def with_delta_archive(settings: Settings, jars: Sequence[Path] = ()) -> Settings:
    """The settings with the archive for Delta in place of the cached one. If it is missing, a script's `jars` train it."""
    if settings.class_archive not in (None, plain := cached_archive(settings)):
        return settings
    if archive_exists(archive := delta_archive_path(plain)):
        return settings.model_copy(update={"class_archive": archive})
    if jars:
        # If the lock is held, another process may be making it.
        with suppress(StackBusy), file_lock(plain.with_suffix(".lock"), timeout_s=0):
            _spawn(settings, "--delta", *map(str, jars), detached=True)
    return settings


def warm_up(settings: Settings, *, is_background: bool = False, delta_jars: Sequence[Path] = ()) -> None:
    """Compile the Numba loops and make the JVM's class data sharing archive, unless they are cached.

    Waits for any other process that is doing the same. With `is_background`, the archive is made at the lowest priority.
    The loops never are, because drivers may be waiting for them.
    """
    from pipelines.engine import jit_warmup
    from statestore.server import service

    if settings.java_home is None:
        settings = settings.model_copy(update={"java_home": find_java(default_cache()).home})
    archive = cached_archive(settings)
    with file_lock(archive.with_suffix(".lock"), timeout_s=_LOCK_TIMEOUT_S):
        jit_warmup.ready()
        service.preload(())
        if is_background:
            os.nice(_LOWEST_PRIORITY)
        if lacks_archive(settings):
            remove_outdated(archive)
            make_archive(settings, archive)
        if delta_jars and not archive_exists(delta_archive_path(archive)):
            make_archive(settings, archive, delta_jars)


def in_background(settings: Settings) -> None:
    """Build the Numba and JVM class caches that speed up driver starts, in a detached process."""
    _spawn(settings, detached=True)


@contextmanager
def concurrently(settings: Settings) -> Iterator[subprocess.Popen[bytes]]:
    """Build the Numba and JVM class caches in another process while the block runs, and wait for it at the end.

    An exception in the block kills that process.
    """
    with _spawn(settings, detached=False) as process:
        try:
            yield process
        except BaseException:
            process.kill()
            raise


def _spawn(settings: Settings, *arguments: str, detached: bool) -> subprocess.Popen[bytes]:
    paths = {"ROLLFORWARD_JAVA_HOME": settings.java_home, "ROLLFORWARD_CLASS_ARCHIVE": settings.class_archive}
    return subprocess.Popen(
        [sys.executable, "-m", "ops.machine.warm_up", *([_BACKGROUND_FLAG] if detached else []), *arguments],
        env=child_environment(**{name: str(path) for name, path in paths.items() if path is not None}),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL if detached else None,
        start_new_session=detached,
    )


def main() -> None:
    """Entry point."""
    import structlog

    from ops.machine.environment import script_jars
    from pipelines.scripts.deployment.spark_options import DELTA_PACKAGE
    from statestore.runtime import logs

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(_BACKGROUND_FLAG, action="store_true")
    parser.add_argument("--delta", nargs="*", type=Path, metavar="JAR")
    options, settings = parser.parse_args(), load_settings()
    logs.to_stderr(structlog.dev.ConsoleRenderer(colors=False))
    jars = script_jars([DELTA_PACKAGE]) if options.delta == [] else options.delta
    warm_up(settings, is_background=options.background, delta_jars=jars or ())


if __name__ == "__main__":
    main()
