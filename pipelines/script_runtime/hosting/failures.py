"""Reports the error of a script or of a query: the traceback goes to stderr, and a summary leads with the cause."""

import logging
import re
import traceback
from dataclasses import replace

from pyspark.errors import AnalysisException
from pyspark.logger import PySparkLogger

from pipelines.engine.user_errors import declared_in_worker
from pipelines.operators.blame import is_declared_bad
from pipelines.operators.declared_errors import NO_DEAD_LETTER_HINT
from pipelines.scripts.deployment.definition import ScriptFailed
from pipelines.scripts.deployment.missing_packages import import_hint, missing_name, package_hint
from pipelines.scripts.deployment.variables import Secrets
from pipelines.spark.root_cause import explained, record_of, summary
from statestore.errors import RollforwardError, text_of
from statestore.runtime import logs

_SUMMARY_MAX = 1000
# Errors that ANSI mode raises where Spark 3 returned NULL, wrapped around, or converted a type implicitly.
_ANSI_ERROR = re.compile(
    r"\[(CAST_INVALID_INPUT|CAST_OVERFLOW|(DIVIDE|REMAINDER)_BY_ZERO|(BINARY_)?ARITHMETIC_OVERFLOW"
    r"|NUMERIC_VALUE_OUT_OF_RANGE|INVALID_ARRAY_INDEX(_IN_ELEMENT_AT)?|CANNOT_PARSE_TIMESTAMP|INVALID_URL"
    r"|DATETIME_FIELD_OUT_OF_BOUNDS|INVALID_FRACTION_OF_SECOND|INCOMPATIBLE_COLUMN_TYPE|DATATYPE_MISMATCH"
    r"\.(CAST_WITH_CONF_SUGGESTION|CAST_WITH_FUNC_SUGGESTION|DATA_DIFF_TYPES|BINARY_OP_\w+|UNEXPECTED_INPUT_TYPE))[].]"
)
# Spark's own message suggests both ways to a NULL.
_ANSI_HINT = (
    "a `try_` function, or turning ANSI mode off as in Spark 3, would hide the error, and can drop or spoil rows "
    "unnoticed. So correct the expression or its input, and deploy it with `--replace`"
)
_OUR_MODULES = ("pipelines.script_runtime.", "pipelines.scripts.", "pipelines.backfill.scripts.")


def masked_error(error: RollforwardError, secrets: Secrets) -> RollforwardError:
    """The error without secrets. Spark's errors and column names can hold a script's literals."""
    fields = {name: secrets.masked(str(value)) for name, value in error.fields.items()}
    return type(error)(error.message, **fields, hint=error.hint)


def failure_of(error: BaseException, message: str, secrets: Secrets, **fields: str) -> RollforwardError:
    """Convert the error to a `RollforwardError` without secrets, and print the user's traceback, then the whole one."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_globals.get("__name__", "").startswith(_OUR_MODULES):
        frames = frames.tb_next
    text = secrets.masked_error(summary(error))[:_SUMMARY_MAX]
    missing = missing_name(text)
    if isinstance(error, AnalysisException) or missing:
        # The summary has all that matters. The rest is a plan, or Java's stack.
        lines = ["Traceback (most recent call last):\n", *traceback.format_tb(frames)]
    else:
        lines = traceback.format_exception(type(error), error, frames)
    hint = package_hint(missing) if missing else import_hint(error) or _bad_record_hint(error)
    cause = record_of(error).masked(secrets.masked_error)
    cause = replace(cause, query=fields.get("query", ""), hint=hint or cause.hint)
    # The traceback of the script's main code already begins with the user's frames.
    logs.write_text((cause.traceback if cause.query else "") + secrets.masked_error("".join(lines)))
    return with_ansi_hint(explained(ScriptFailed(message, **fields, error=text, hint=hint), cause))


def _bad_record_hint(error: BaseException) -> str:
    """The hint for a `BadRecord` that was raised outside the engine's stages; empty for any other error."""
    if is_declared_bad(declared_in_worker(text_of(error)) or ""):
        return NO_DEAD_LETTER_HINT
    while error.__cause__ is not None and isinstance(error, RollforwardError):
        error = error.__cause__
    return NO_DEAD_LETTER_HINT if NO_DEAD_LETTER_HINT in getattr(error, "__notes__", ()) else ""


def query_failure(error: BaseException, query: str, secrets: Secrets) -> RollforwardError:
    """The error with which a failed query ends its driver. One of Rollforward's keeps its class, unless it has a secret."""
    failure = failure_of(error, "a query failed", secrets, query=query)
    if isinstance(error, RollforwardError) and secrets.masked_error(str(error)) == str(error):
        return explained(with_ansi_hint(error), record_of(failure))
    return failure


def with_ansi_hint(error: RollforwardError) -> RollforwardError:
    """The error, with a hint about its expression if ANSI mode may have caused it."""
    if not _ANSI_ERROR.search(str(error)):
        return error
    hinted = type(error)(error.message, **error.fields, hint=_after_ansi_hint(error.hint))
    cause = record_of(error)
    return explained(hinted, replace(cause, hint=_after_ansi_hint(cause.hint)))


def _after_ansi_hint(hint: str) -> str:
    return "; ".join(filter(None, (_ANSI_HINT, hint)))


def log_errors_once() -> None:
    """Silence PySpark, which logs an error with its plan when it creates the exception, even one that the script
    handles.
    """
    for name in ("DataFrameQueryContextLogger", "SQLQueryContextLogger"):
        PySparkLogger.getLogger(name).setLevel(logging.CRITICAL)
