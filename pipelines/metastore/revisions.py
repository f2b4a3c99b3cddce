"""The revisions of a pipeline's code that are kept, so that a revert can deploy one again.

The pipeline's definition lists them in `history`. Their code is in `code` definitions named `<pipeline>/<fingerprint>`:
a script's archive (`jobs.py`), or `{"sql"}`. Both are definitions, so checkpoints and backups of the log include them.

A rescale or an import takes a revision number too. It keeps the code, so it is not listed and displaces nothing.
"""

import hashlib
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from pipelines.metastore.command import CODE, Change, drop, is_code_of, put
from pipelines.metastore.pipeline_body import HistoryEntry, PipelineBody, revision_of
from statestore.errors import InvalidInput

# Besides the deployed one.
REVISIONS_KEPT = 10
# What a deploy declares about a script's code. A revert restores it with that code.
_DECLARED = ("time_columns", "idempotent", "destinations", "written_tables", "read_tables", "on_error")


@dataclass(frozen=True)
class GitCommit:
    """The commit of the checkout from which code was deployed. `url` is its web page, if that is known."""

    id: str
    is_modified: bool = False
    url: str = ""

    @property
    def text(self) -> str:
        """As in `commit 1f0c2a9 with modified files`."""
        return f"commit {self.id[:7]}{' with modified files' * self.is_modified}"


@dataclass(frozen=True)
class Revision:
    """One deploy of a pipeline's code. It holds no secret.

    at: when it was deployed, in Unix seconds. None if an earlier release has not recorded that.
    code: the fingerprint of its SQL, or of its script's files and launch line.
    file: the script's name; empty for SQL.
    reverts_to: the revision whose code it has deployed again.
    declared: the script's declarations for repairs and errors, as they were when it was replaced.
    unseen_queries: those that a driver has started with this code, and that its deploy has not seen.
    key_shapes: the result of `key_shapes_of` when it was replaced. None if a release before 0.9.0 replaced it.
    """

    number: int
    at: float | None
    code: str
    file: str = ""
    reverts_to: int | None = None
    declared: Mapping[str, Any] = field(default_factory=dict, hash=False)
    unseen_queries: tuple[str, ...] = ()
    key_shapes: Mapping[str, Any] | None = field(default=None, hash=False)
    git: GitCommit | None = None

    @property
    def time_text(self) -> str:
        """When it was deployed, for display."""
        return "time unknown" if self.at is None else time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.at))

    @property
    def summary(self) -> str:
        """As in `job.py 1f0c2a9b77de, a revert to 7`."""
        code = f"{self.file or 'SQL'} {self.code[:12]}"
        code += "" if self.git is None else f" from {self.git.text}"
        return code if self.reverts_to is None else f"{code}, a revert to {self.reverts_to}"

    def to_json(self) -> dict[str, Any]:
        return {
            "revision": self.number,
            "at": self.at,
            "code": self.code,
            "file": self.file or None,
            "reverts_to": self.reverts_to,
            "git": self.git and asdict(self.git),
        }


def revisions_of(body: PipelineBody) -> tuple[Revision, ...]:
    """The kept revisions, oldest first. The last one has the deployed code."""
    return tuple(
        Revision(
            number=each["revision"],
            at=each["at"],
            code=each["code"],
            file=each.get("file", ""),
            reverts_to=each.get("reverts_to"),
            declared=each.get("declared", {}),
            unseen_queries=tuple(each.get("unseen_queries", ())),
            key_shapes=each.get("key_shapes"),
            git=GitCommit(**each["git"]) if "git" in each else None,
        )
        for each in history_of(body)
    )


def history_of(body: PipelineBody) -> list[HistoryEntry]:
    """The stored form of `revisions_of`. A first revision may have none, and one from before 0.7.0 has none."""
    return body.get("history") or [_entry(body, body["deployed_at"] if revision_of(body) == 1 else None)]


def with_history(*, old: PipelineBody, new: PipelineBody, reverts_to: int | None) -> PipelineBody:
    """The definition that replaces `old`, with its own revision added to the history."""
    *others, replaced = history_of(old)
    if declared := {name: value for name, value in old.get("script", {}).items() if name in _DECLARED}:
        replaced = {**replaced, "declared": declared}
    if "script" in old:
        replaced = {**replaced, "key_shapes": key_shapes_of(old["script"])}
    added = _entry(new, time.time())
    if reverts_to is not None:
        added["reverts_to"] = reverts_to
        for target in (each for each in history_of(old) if each["revision"] == reverts_to):
            if unseen := target.get("unseen_queries"):
                added["unseen_queries"] = list(unseen)
            if "git" in target:
                added["git"] = target["git"]
    kept = [*others, replaced][-REVISIONS_KEPT:]
    return {**new, "history": [*kept, added]}


def with_git(body: PipelineBody, git: GitCommit) -> PipelineBody:
    """The definition with the commit of its deployed revision."""
    *others, deployed = history_of(body)
    return {**body, "history": [*others, {**deployed, "git": asdict(git)}]}


def key_shapes_of(script: Mapping[str, Any]) -> dict[str, Any]:
    """By query of a stored script, the JSON of its `KeyShape`; None if its deploy has stored none."""
    return {query["name"]: query.get("replay", {}).get("keys") for query in script.get("queries", ())}


def with_unseen_queries(body: PipelineBody, names: Iterable[str]) -> PipelineBody:
    """The definition with these among the `unseen_queries` of its deployed revision."""
    *others, deployed = history_of(body)
    known = deployed.get("unseen_queries", [])
    if not (added := [name for name in names if name not in known]):
        return body
    return {**body, "history": [*others, {**deployed, "unseen_queries": [*known, *added]}]}


def kept_sql(pipeline: str, replaced_sql: str, new: PipelineBody, stored: Iterable[str]) -> list[Change]:
    """The changes that keep the replaced SQL, and drop what `new` no longer lists. `stored` names all code."""
    kept = {code_name(pipeline, each.code) for each in revisions_of(new)}
    unused = [drop(CODE, name) for name in stored if is_code_of(pipeline, name) and name not in kept]
    return [put(CODE, code_name(pipeline, sql_fingerprint(replaced_sql)), {"sql": replaced_sql}), *unused]


def code_name(pipeline: str, code: str) -> str:
    """The name of the `code` definition with this fingerprint."""
    return f"{pipeline}/{code}"


def sql_fingerprint(sql: str) -> str:
    """The `Revision.code` of a SQL pipeline."""
    return hashlib.sha256(sql.encode()).hexdigest()


def way_back(revisions: Sequence[Revision]) -> Revision | None:
    """The previous revision, if it has other code. None after a revert, since that code is what was taken back."""
    if len(revisions) < 2:
        return None
    previous, deployed = revisions[-2:]
    return previous if deployed.reverts_to is None and previous.code != deployed.code else None


def with_revert_step(hint: str, pipeline: str, revisions: Sequence[Revision]) -> str:
    """The hint for a failure of the deployed code, with the command for the `way_back` if there is one."""
    if (previous := way_back(revisions)) is None:
        return hint
    step = f"go back to revision {previous.number} with `rollforward revert {pipeline}`"
    return f"{hint.removesuffix('.')}; or {step}" if hint else step


def require_not_reverted(pipeline: str, revisions: Sequence[Revision], code: str) -> None:
    """Raise `InvalidInput` if the deployed revision is a revert, and has taken back the code with this fingerprint."""
    deployed = revisions[-1]
    if deployed.reverts_to is None or deployed.code == code:
        return
    for each in reversed(revisions):
        if each.code == code and each.number > deployed.reverts_to:
            raise InvalidInput(
                f"the project still has the code of revision {each.number}, which was reverted",
                pipeline=pipeline,
                hint="correct or revert it in the project too; "
                f"to run it again, use `rollforward revert {pipeline} --to {each.number}`",
            )


def _entry(body: PipelineBody, at: float | None) -> HistoryEntry:
    if script := body.get("script"):
        return {"revision": revision_of(body), "at": at, "code": script.get("code", ""), "file": script.get("file", "")}
    return {"revision": revision_of(body), "at": at, "code": sql_fingerprint(body["sql"])}
