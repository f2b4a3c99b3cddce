"""Entry point of the detached driver process.

For SQL, it launches the store servers' fork server first, and imports the driver while that starts.
"""

import argparse
import json
import os
import sys
from collections.abc import Callable
from contextlib import suppress

import statestore.runtime.plain_structlog  # noqa: F401

# isort: split
import structlog

from pipelines.config.names import require_name, spark_folder
from pipelines.config.settings import AT_ONCE, load_settings
from pipelines.driver.servers.server_forks import launch_early
from pipelines.spark import jvm
from statestore.errors import EXIT_FENCED, Fenced, RollforwardError, text_of
from statestore.failpoints import reach
from statestore.runtime import allocator, logs
from statestore.runtime.imports import permanent_imports

log = structlog.get_logger()
EXIT_FAILED = 4


def main(server_main: Callable[[], None] | None = None) -> None:
    """Run one pipeline in this process, then exit with 0, `EXIT_FENCED` or `EXIT_FAILED`.

    `server_main` is the store servers' main function, if this process has loaded it and has no thread yet.
    """
    parser = argparse.ArgumentParser(prog="rollforward-driver")
    parser.add_argument("pipeline")
    parser.add_argument("--until-end", action="store_true")
    parser.add_argument("--script", action="store_true", help="the pipeline is a script, which launches the JVM itself")
    arguments = parser.parse_args()
    logs.json_to_stderr()
    reach("launch.begun")
    code = 0
    try:
        run(arguments.pipeline, until_end=arguments.until_end, is_script=arguments.script, server_main=server_main)
    except Fenced as error:
        log.warning("fenced", pipeline=arguments.pipeline, error=str(error))
        code = EXIT_FENCED
    except RollforwardError as error:
        log.error("driver failed", pipeline=arguments.pipeline, error=str(error), kind=type(error).__name__)
        code = EXIT_FAILED
    except Exception as error:
        # Errors from Spark and py4j, for example after the JVM was killed.
        log.exception("driver failed", pipeline=arguments.pipeline, error=text_of(error), kind=type(error).__name__)
        code = EXIT_FAILED
    # Flushing fails on a full disk.
    with suppress(OSError):
        sys.stdout.flush()
    with suppress(OSError):
        sys.stderr.flush()
    # Threads that are blocked on the JVM must not keep the process alive.
    os._exit(code)


def run(name: str, *, until_end: bool, is_script: bool = False, server_main: Callable[[], None] | None = None) -> None:
    """Run the pipeline and print its totals as JSON. Raises the error that stopped the pipeline, if any.

    The JVM is launched here only for SQL that has no small batches, or runs to the end of its input with Spark
    "at-once". Otherwise it would delay the first results after a crash.
    """
    settings = load_settings()
    work = spark_folder(settings.home, require_name(name, "pipeline"))
    # A script may need no store server. If it does, the fork server starts beside its JVM.
    if not is_script:
        # This may fork, so it comes before the first thread.
        launch_early(settings, name, server_main)
    allocator.trim_periodically()
    if not is_script and (not settings.small_batch_records or (until_end and settings.spark_start == AT_ONCE)):
        jvm.launch(settings, work)
    try:
        with permanent_imports():
            from statestore.runtime.no_pandas import keep_pandas_out

            if not is_script:
                keep_pandas_out()
            from pipelines.run import run_pipeline

        print(json.dumps(run_pipeline(name, settings, until_end=until_end)), flush=True)
    finally:
        jvm.end()
        jvm.remove_files(work)


if __name__ == "__main__":
    main()
