"""Reports the error of a script or of a query: the traceback goes to stderr, and a summary leads with the cause."""

from __future__ import annotations

import logging
import re
import traceback

from pyspark.errors import AnalysisException
from pyspark.errors.exceptions.captured import CapturedException
from pyspark.logger import PySparkLogger

from pipelines.scripts.deployment.definition import ScriptFailed
from pipelines.scripts.deployment.missing_packages import missing_name, package_hint
from pipelines.scripts.deployment.variables import Secrets
from pipelines.spark.errors import JavaError
from statestore.errors import RollforwardError, text_of
from statestore.runtime import logs

_SUMMARY_MAX = 1000
_LAST_FRAME = re.compile(r'.*^ +File "[^\n]*", line \d+[^\n]*\n(?: [^\n]*\n)*(?=\S)', re.DOTALL | re.MULTILINE)
_LAST_CAUSE = re.compile(r".*^Caused by: ", re.DOTALL | re.MULTILINE)
# What Spark appends to a message: a stack trace, the query's offsets, or a plan.
_DETAILS = re.compile(r"\n\s+at \S+\(|\n+JVM stacktrace:|\n+Driver stacktrace:|\n=== Streaming Query|;\n(?=.*\n[:+]- )")
_ANSI = "spark.sql.ansi.enabled"
# Errors that ANSI mode raises where Spark 3 returned NULL, wrapped around, or converted a type implicitly.
_ANSI_ERROR = re.compile(
    r"\[(CAST_INVALID_INPUT|CAST_OVERFLOW|(DIVIDE|REMAINDER)_BY_ZERO|(BINARY_)?ARITHMETIC_OVERFLOW"
    r"|NUMERIC_VALUE_OUT_OF_RANGE|INVALID_ARRAY_INDEX(_IN_ELEMENT_AT)?|CANNOT_PARSE_TIMESTAMP|INVALID_URL"
    r"|DATETIME_FIELD_OUT_OF_BOUNDS|INVALID_FRACTION_OF_SECOND|INCOMPATIBLE_COLUMN_TYPE|DATATYPE_MISMATCH"
    r"\.(CAST_WITH_CONF_SUGGESTION|CAST_WITH_FUNC_SUGGESTION|DATA_DIFF_TYPES|BINARY_OP_\w+|UNEXPECTED_INPUT_TYPE))[].]"
)
_ANSI_HINT = f"Spark 4 turns ANSI mode on by default; if the script was written for Spark 3, set {_ANSI} to false"
_OUR_MODULES = ("pipelines.script_runtime.", "pipelines.scripts.", "pipelines.backfill.scripts.")


def failure_of(error: BaseException, message: str, secrets: Secrets, **fields: str) -> RollforwardError:
    """Convert the error to a `RollforwardError` without secrets, and print its traceback."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_globals.get("__name__", "").startswith(_OUR_MODULES):
        frames = frames.tb_next
    text = secrets.masked(summary(error))[:_SUMMARY_MAX]
    missing = missing_name(text)
    if isinstance(error, AnalysisException) or missing:
        # The summary has all that matters. The rest is a plan, or Java's stack.
        lines = ["Traceback (most recent call last):\n", *traceback.format_tb(frames)]
    else:
        lines = traceback.format_exception(type(error), error, frames)
    logs.write_text(secrets.masked("".join(lines)))
    return with_ansi_hint(ScriptFailed(message, **fields, error=text, hint=missing and package_hint(missing)))


def with_ansi_hint(error: RollforwardError) -> RollforwardError:
    """The error, with a hint that names the setting if ANSI mode may have caused it."""
    if not _ANSI_ERROR.search(str(error)):
        return error
    return type(error)(error.message, **error.fields, hint="; ".join(filter(None, (_ANSI_HINT, error.hint))))


def summary(error: BaseException) -> str:
    """An error's type and message. For one of Spark's, the root cause comes first, and plans and stacks are left out."""
    if not isinstance(error, CapturedException | JavaError):
        return f"{type(error).__name__}: {text_of(error)}".strip()
    texts = [_message(error)]
    while (cause := getattr(error, "_cause", None)) is not None:
        error = cause
        texts.append(_message(error))
    root = _root_cause(texts[-1]) or type(error).__name__
    # An outer message may add the file or the table. Most only repeat their cause.
    outer = (_without_details(text).partition("\n")[0] for text in reversed(texts[1:-1]))
    context = next((text for text in outer if root.partition("\n")[0] not in text), "")
    return f"{root} (while: {context})" if context else root


def _message(error: BaseException) -> str:
    return error._desc if isinstance(error, CapturedException) else text_of(error)


def _root_cause(text: str) -> str:
    """The last exception in a text that may hold Python tracebacks and Java stack traces."""
    for earlier in (_LAST_CAUSE, _LAST_FRAME):
        if found := earlier.match(text):
            text = text[found.end() :]
    return _without_details(text)


def _without_details(text: str) -> str:
    return _DETAILS.split(text, maxsplit=1)[0].strip()


def log_errors_once() -> None:
    """Silence PySpark, which logs an error with its plan when it creates the exception, even one that the script
    handles.
    """
    for name in ("DataFrameQueryContextLogger", "SQLQueryContextLogger"):
        PySparkLogger.getLogger(name).setLevel(logging.CRITICAL)
