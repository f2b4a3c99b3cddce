"""Who has written a commit of a table. Each operation has its own policy on the commits of others."""

import uuid
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property

_IDENTITIES = uuid.UUID("5f0c1d6e-8a3b-4c57-9e21-7b64d0a9c3f8")
# How the `userMetadata` of our own commits begins. "pipeline/query" follows.
BACKFILL_NOTE = "Rollforward backfill of "
REWIND_NOTE = "Rollforward rewind of "
# The same for the commits of sinks and functions. Only the session of its batch tells which query a function is.
STAMP_PREFIX = "Rollforward "
PIPELINE_STAMP, QUERY_STAMP = f"{STAMP_PREFIX}pipeline ", f"{STAMP_PREFIX}query "
# Ends the stamp of an append whose rows depend on the table. Delta cannot see that in an exactly-once append.
AFTER_READING = ", after reading the table"


def identity_of(*parts: str) -> str:
    """A UUID that depends on these texts alone."""
    return str(uuid.uuid5(_IDENTITIES, "\n".join(parts)))


def function_application(identity: str, write_id: str, *, version: int = 2) -> str:
    """The id under which a table records one append of a `foreachBatch` function, in a version of that record."""
    return f"rollforward-{'2-' if version == 2 else ''}{identity}-{write_id}"


def stamps_of(owner: str) -> tuple[str, str]:
    """The stamp of the query "pipeline/query", and that of its pipeline."""
    return QUERY_STAMP + owner, PIPELINE_STAMP + owner.partition("/")[0]


def is_stamp(note: str) -> bool:
    """Whether a commit's note is the stamp of a pipeline or a query."""
    return note.startswith((PIPELINE_STAMP, QUERY_STAMP))


def with_revision(stamp: str, revision: int) -> str:
    """One of `stamps_of`, as that revision writes it."""
    return f"{stamp}, revision {revision}"


def with_batch(stamp: str, batch: int) -> str:
    """A stamp `with_revision`, as that batch writes it."""
    return f"{stamp}, batch {batch}"


def stamp_in(note: str) -> str:
    """The one of `stamps_of` with which a commit's note begins; empty if it is no stamp."""
    return note.partition(", ")[0] if is_stamp(note) else ""


def is_function_application(application: str) -> bool:
    """Whether it is a `function_application`."""
    return application.startswith("rollforward-")


@dataclass(frozen=True)
class Owner:
    """A query as the writer of a table. `name` is "pipeline/query".

    identities: the ids under which sinks know its batches, the current one first. A script's own `txnAppId` is one too.
    earlier_names: those of the removed queries that it continues.
    stamps: the stamps that count as its own. Only the tables of its function have any.
    is_declared: `--writes` names the table, so a commit without its function's stamp is someone else's.
    """

    name: str
    identities: Sequence[str] = ()
    earlier_names: Sequence[str] = ()
    stamps: Sequence[str] = ()
    is_declared: bool = False

    @property
    def backfill_note(self) -> str:
        """The note on the commits of its backfills."""
        return BACKFILL_NOTE + self.name

    def rewind_note(self, rewind_id: str) -> str:
        """The note on the commit of one of its rewinds."""
        return f"{REWIND_NOTE}{self.name} ({rewind_id})"

    def wrote(self, applications: Iterable[str], note: str = "") -> bool:
        """Whether a commit is one of its batches, backfills or rewinds, or an append of its function.

        applications: the writers whose batch ids the commit records.
        """
        names = (self.name, *self.earlier_names)
        is_signed = any(note == BACKFILL_NOTE + name or note.startswith(f"{REWIND_NOTE}{name} (") for name in names)
        if is_signed or stamp_in(note) in self.stamps:
            return True
        return any(each in self.identities or each.startswith(self._appends) for each in applications)

    @cached_property
    def _appends(self) -> tuple[str, ...]:
        """How the ids of its function's appends begin. On Spark, the function's identity is made from the query id."""
        identities = (*self.identities, *(identity_of(self.name, each) for each in self.identities))
        return tuple(function_application(each, "", version=version) for each in identities for version in (1, 2))
