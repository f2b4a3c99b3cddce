"""Finds the root cause of an exception, and makes its `ErrorRecord`.

Spark passes on the exceptions of workers and callbacks only as text. That text is read here, in the driver.
"""

import re
from dataclasses import replace
from typing import cast

from pyspark.errors.exceptions.captured import CapturedException

from pipelines.host.error_record import CONDITION, EXPRESSION, NAMED_CONDITION, WHILE, ErrorRecord
from pipelines.spark.errors import JavaError
from pipelines.spark.user_frames import frames_at, user_frames
from statestore.errors import RollforwardError, text_of

_LAST_FRAME = re.compile(r'.*^ +File "[^\n]*", line \d+[^\n]*\n(?: [^\n]*\n)*(?=\S)', re.DOTALL | re.MULTILINE)
_LAST_CAUSE = re.compile(r".*^Caused by: ", re.DOTALL | re.MULTILINE)
# What Spark appends to a message: a stack trace, the query's offsets, or a plan.
_DETAILS = re.compile(r"\n\s+at \S+\(|\n+JVM stacktrace:|\n+Driver stacktrace:|\n=== Streaming Query|;\n(?=.*\n[:+]- )")
# The class with which an exception's text begins. Py4J puts a line of its own before it.
_CLASS = re.compile(r"(?:[^\n]*\n: )?((?:[\w$<>]+\.)*)(_?[A-Z][\w$]*|(?<=\.)\w+)(?:: |:?$|:?\n)")
# Spark ends a message with its code, and may underline a piece of the query below that.
_SQL_STATE = re.compile(r"\s+SQLSTATE: \w{5}(\n== .*)?$", re.DOTALL)
_MARKED_SQL = re.compile(
    r"\n== SQL[^\n]*==\n(?:[^\n]*\n)*?(?P<text>[^\n]*)\n(?P<before> *)(?P<marks>\^+)$", re.MULTILINE
)
_DATAFRAME_CALL = re.compile(
    r'\n== DataFrame ==\n"(?P<name>\w+)" was called from\n(?P<file>.+):(?P<line>\d{1,9})$', re.MULTILINE
)
# An exception's first line in a Java stack trace, or its message alone.
_CONDITION = re.compile(rf"^(?:Caused by: |: )?(?:[\w.$]+: )?{NAMED_CONDITION.pattern}", re.MULTILINE)
# These only say where the error was passed on.
_WRAPPING_CONDITIONS = ("STREAM_FAILED", "FOREACH_BATCH_USER_FUNCTION_ERROR", "FOREACH_USER_FUNCTION_ERROR")
_WHILE_HANDLING = "\nDuring handling of the above exception, another exception occurred:\n"
_RECORD = "_error_record"


def explained[Error: BaseException](error: Error, cause: ErrorRecord) -> Error:
    """Return the error, which wraps another one, marked so that `record_of` gives `cause` for it."""
    setattr(error, _RECORD, cause)
    return error


def record_of(error: BaseException) -> ErrorRecord:
    """The error's root cause. The caller masks it."""
    if isinstance(known := getattr(error, _RECORD, None), ErrorRecord):
        return known
    kind = type(error).__name__
    if isinstance(error, RollforwardError):
        ours = ErrorRecord.from_fields(kind, error.message, error.hint, error.fields)
        return replace(ours, frames=user_frames(error))
    if not isinstance(error, CapturedException | JavaError):
        return ErrorRecord(kind, text_of(error).strip(), frames=user_frames(error))
    chain = _chain(error)
    frames = user_frames(error, map(_message, chain))
    whole = _root_cause(_last_text(chain))
    root = _SQL_STATE.sub("", whole)
    if call := _DATAFRAME_CALL.search(whole):
        frames += frames_at(call["file"], int(call["line"]), f"{call['name']}()")
    details = {WHILE: context} if (context := _context(chain, root)) and not frames else {}
    if marked := _MARKED_SQL.search(whole):
        details[EXPRESSION] = marked["text"][len(marked["before"]) :][: len(marked["marks"])]
    if (condition := _condition(chain)) and f"[{condition}]" not in root + details.get(WHILE, ""):
        details[CONDITION] = condition
    named = _CLASS.match(root)
    if named is None:
        return ErrorRecord(type(chain[-1]).__name__, root, frames=frames, details=details)
    message = root[named.end() :]
    if named[1] == f"{RollforwardError.__module__}.":
        return replace(ErrorRecord.from_text(message), kind=named[2], frames=frames)
    return ErrorRecord(named[2], message, frames=frames, details=details)


def summary(error: BaseException) -> str:
    """An error's type and message. For one of Spark's, the root cause comes first, and plans and stacks are left out."""
    if not isinstance(error, CapturedException | JavaError):
        return f"{type(error).__name__}: {text_of(error)}".strip()
    chain = _chain(error)
    root = _root_cause(_last_text(chain)) or type(chain[-1]).__name__
    context = _context(chain, root)
    return f"{root} (while: {context})" if context else root


def before_conversion(error: BaseException) -> BaseException:
    """The Java exception that PySpark has failed to convert, or else the error itself.

    PySpark fails with an internal error if it does not know an exception's condition, such as one of Delta's.
    """
    handled = error.__context__
    if isinstance(error, JavaError) and isinstance(handled, JavaError) and _is_internal(text_of(error)):
        return cast(BaseException, handled)
    return error


def _chain(error: BaseException) -> list[BaseException]:
    chain = [error]
    while (cause := getattr(chain[-1], "_cause", None)) is not None:
        chain.append(cause)
    return chain


def _last_text(chain: list[BaseException]) -> str:
    """The text of the innermost exception. It applies `before_conversion` also to a traceback that has crossed the JVM."""
    text = _message(before_conversion(chain[-1]))
    handled = text.rpartition(_WHILE_HANDLING)[0]
    return handled if _is_internal(text) and _conditions(_last_exception(handled)) else text


def _is_internal(text: str) -> bool:
    return _conditions(_last_exception(text))[-1:] == ["INTERNAL_ERROR"]


def _condition(chain: list[BaseException]) -> str:
    """The innermost error condition. Those around a Python traceback say nothing about its exception."""
    text = _last_text(chain)
    outer = [] if _LAST_FRAME.match(text) else [_message(each).partition("\n")[0] for each in chain[:-1]]
    found = _conditions("\n".join([*outer, _last_exception(text)]))
    return found[-1] if found else ""


def _conditions(text: str) -> list[str]:
    return [each for each in _CONDITION.findall(text) if each not in _WRAPPING_CONDITIONS]


def _last_exception(text: str) -> str:
    """The text after any Python traceback."""
    found = _LAST_FRAME.match(text)
    return text[found.end() :] if found else text


def _context(chain: list[BaseException], root: str) -> str:
    """An outer message that adds something, such as the file or the table. Most only repeat their cause."""
    outer = (_without_details(_message(each)).partition("\n")[0] for each in reversed(chain[1:-1]))
    return next((text for text in outer if root.partition("\n")[0] not in text), "")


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
