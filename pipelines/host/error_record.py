"""An error as data: what a driver stores, and what every view of a pipeline's status renders."""

import re
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import PurePath
from typing import Any, Self

# The details that have an outer exception's message, and Spark's error condition if neither message names it.
WHILE, CONDITION = "while", "condition"
# The detail that has the piece of SQL at which Spark has failed.
EXPRESSION = "expression"
# A message of Spark's begins with its error condition.
NAMED_CONDITION = re.compile(r"\[([A-Z][A-Z0-9_.]*)\] ")
_CHARS_MAX = 1_000
_FRAMES_MAX = 12
# The fields of a `RollforwardError` that quote its cause.
_CAUSE_FIELDS = ("error", "cause")
_CAUSE = re.compile(rf" (?:{'|'.join(_CAUSE_FIELDS)})=`(.*)`(?= \w+=`|[;.] | \(|$)", re.DOTALL)
_FIELD = re.compile(rf" (?!(?:{'|'.join(_CAUSE_FIELDS)})=)(\w+)=`([^`]*)`(?=[ ;:.`]|$)")


def storable_text(text: str) -> str:
    """The text without the characters that a database rejects: NUL and lone surrogates."""
    return text.encode(errors="backslashreplace").decode().replace("\0", "")


@dataclass(frozen=True)
class Frame:
    """A line of the user's code in a traceback. `source` is its text, if that is known."""

    file: str
    line: int
    function: str
    source: str = ""

    @property
    def place(self) -> str:
        """As in `shop.py:10 in save`."""
        return f"{PurePath(self.file).name}:{self.line} in {self.function}"


@dataclass(frozen=True)
class ErrorRecord:
    """The root cause of a failure. Anything but `message` may be unknown, and is then empty.

    kind: the exception's class, without its module or package.
    query: the name that the script or the SQL gives it.
    hint: the next step.
    frames: those of the user's own code, outermost first.
    details: the fields of one of Rollforward's errors, such as a topic.
    revision: that of the pipeline's code.
    """

    kind: str
    message: str
    query: str = ""
    hint: str = ""
    frames: tuple[Frame, ...] = ()
    details: Mapping[str, str] = field(default_factory=dict)
    revision: int | None = None

    @property
    def summary(self) -> str:
        """The kind and the message, on one line."""
        return " ".join(": ".join(filter(None, (self.kind, self.message))).split())

    @property
    def condition(self) -> str:
        """The innermost of Spark's error conditions, as in `FAILED_READ_FILE.FILE_NOT_EXIST`."""
        named = NAMED_CONDITION.match(self.message) or NAMED_CONDITION.search(self.details.get(WHILE, ""))
        return self.details.get(CONDITION, named[1] if named else "")

    @property
    def place(self) -> str:
        """As in `query hourly, shop.py:10 in save`."""
        query = [f"query {self.query}"] if self.query else []
        return ", ".join(query + [frame.place for frame in self.frames[-1:]])

    @property
    def details_text(self) -> str:
        """As in `topic: orders, partition: 3`."""
        return ", ".join(f"{name}: {value}" for name, value in self.details.items())

    @property
    def traceback(self) -> str:
        """The user's frames and the error, in Python's layout. Empty without frames."""
        if not self.frames:
            return ""
        lines = [f"Traceback of {f'query {self.query}' if self.query else 'the script'} (your code only):"]
        for frame in self.frames:
            lines.append(f'  File "{frame.file}", line {frame.line}, in {frame.function}')
            lines += [f"    {frame.source}"] if frame.source else []
        return "\n".join([*lines, self.summary, ""])

    def masked(self, mask: Callable[[str], str]) -> Self:
        """The record with each free text passed through `mask`."""
        return replace(
            self,
            message=mask(self.message),
            hint=mask(self.hint),
            frames=tuple(replace(frame, source=mask(frame.source)) for frame in self.frames),
            details={name: mask(value) for name, value in self.details.items()},
        )

    def shortened(self) -> Self:
        """The record at a size for every heartbeat. Mask it first: half a secret would not be recognized."""
        cut = self.masked(lambda text: storable_text(text[:_CHARS_MAX]))
        return replace(cut, frames=cut.frames[-_FRAMES_MAX:])

    def to_json(self) -> dict[str, Any]:
        return {**asdict(self), "frames": [asdict(frame) for frame in self.frames]}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Self:
        return cls(**{**stored, "frames": tuple(Frame(**frame) for frame in stored["frames"])})

    @classmethod
    def from_fields(cls, kind: str, message: str, hint: str, fields: Mapping[str, object]) -> Self:
        """The record of one of Rollforward's errors."""
        details = {name: str(value) for name, value in fields.items()}
        causes = [details.pop(name) for name in _CAUSE_FIELDS if name in details]
        # The verdict has the fault.
        details.pop("fault", None)
        return cls(kind, ": ".join([message, *causes]), details.pop("query", ""), hint, details=details)

    @classmethod
    def from_text(cls, text: str) -> Self:
        """Read an error of which only the text is left, as from a driver of 0.6.0 or earlier, or from a supervisor."""
        text, *hints = text.split("; hint: ")
        hint = hints[0] if hints else ""
        if hint.count("`") % 2:
            # The hint is that of a quoted error, and the quotation ends after it.
            hint, text = _FIELD.sub("", hint).removesuffix("`"), f"{text}`"
        message = _FIELD.sub("", text)
        while _CAUSE.search(message):
            message = _CAUSE.sub(r": \1", message)
        return cls.from_fields("", message, hint, dict(_FIELD.findall(text)))
