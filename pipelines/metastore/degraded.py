"""When the log cannot be trusted: why, and what a person does then.

Degraded means: what was applied goes on to be read, nothing more is applied and no statement is accepted, so that a
damaged log never becomes an empty or a guessed metastore. It is found anew at each look at the log, so it ends when
the log is right again.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from statestore.errors import Unrecoverable


class Reason(StrEnum):
    """What is wrong with the log."""

    MISSING = "missing"
    REPLACED = "replaced"
    TRUNCATED = "truncated"
    SHORTER = "shorter"
    BROKEN = "broken"
    NEWER = "newer"


_RESTORE = (
    "restore the latest backup with `rollforward metastore restore FILE`, or rewrite the log from "
    "this machine's database with `rollforward metastore restore --from-here`"
)
# Where the log may be as somebody wants it.
_RESTORE_OR_TAKE = (
    f"{_RESTORE}; if the log was restored on purpose, accept it with `rollforward metastore rebuild --accept-loss`"
)
_TEXTS = {
    Reason.MISSING: ("the command topic does not exist", _RESTORE),
    Reason.REPLACED: ("the command topic was recreated with different commands", _RESTORE_OR_TAKE),
    Reason.TRUNCATED: ("the start of the command log was deleted, and no checkpoint replaces it", _RESTORE),
    Reason.SHORTER: (
        "the command log was truncated and lacks commands that this machine has applied",
        _RESTORE_OR_TAKE,
    ),
    Reason.BROKEN: ("the command log's hash chain is broken: a command was deleted or edited", _RESTORE),
    Reason.NEWER: (
        "the command log has commands from a newer Rollforward version",
        "upgrade Rollforward; the commands that this version can read have been applied",
    ),
}


@dataclass(frozen=True)
class Fault:
    """One finding. `detail` says where in the log."""

    reason: Reason
    detail: str = ""

    @property
    def text(self) -> str:
        """For people."""
        return f"{_TEXTS[self.reason][0]}: {self.detail}" if self.detail else _TEXTS[self.reason][0]

    @property
    def hint(self) -> str:
        """The way out."""
        return _TEXTS[self.reason][1]

    def to_json(self) -> dict[str, str]:
        """Plain values."""
        return {"reason": self.reason.value, "text": self.text, "hint": self.hint}

    def error(self, topic: str) -> MetastoreDegraded:
        """What a writer gets."""
        return MetastoreDegraded(f"metastore is degraded: {self.text}", topic=topic, hint=self.hint)


class MetastoreDegraded(Unrecoverable):
    """No statement is accepted until a person has put the log right."""
