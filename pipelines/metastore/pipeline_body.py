"""The body of a `pipeline` definition: the JSON object that the command log stores for a deployed pipeline.

It stays a dictionary, so a changed copy keeps the order of its fields, and those that this release does not know.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NotRequired, TypedDict

from pipelines.config import names
from pipelines.plan.stage import SCRIPT, Stage, stage_from_json
from statestore.config import NO_CHANGELOG
from statestore.errors import RollforwardError

# The `on_error` of a script that was deployed without --on-error.
DEFAULT_ON_ERROR = "default"


class StateTopicIds(TypedDict):
    """The ids of the topics that hold one generation of a stage's state. See also `NO_CHANGELOG`."""

    batches_topic_id: str
    changelog_topic_id: str


class StageEntry(StateTopicIds):
    """A deployed stage: its `plan` as canonical JSON, and the ids of its topics.

    origin: replaces the pipeline's `origin` for this stage. Empty if the stage has no state to wait for.
    generation: the rescale or import that created its state topics.
    first_topic_id: the id of its batches topic before any of those.
    cloned: whether its state came from another pipeline before one of those cleared its `origin`.
    earlier_plans: the fingerprints of the plans that `plan` has replaced. Only those may finish a batch in its place.
    """

    plan: str
    internal_topic_id: NotRequired[str]
    origin: NotRequired[str]
    generation: NotRequired[int]
    first_topic_id: NotRequired[str]
    cloned: NotRequired[bool]
    earlier_plans: NotRequired[list[str]]


class SourceEntry(TypedDict):
    """A stream or table that the pipeline reads. A script's are named after their topics."""

    name: str
    topic: str


class PendingGeneration(TypedDict):
    """What the switch to a new generation will change (`generations.py`).

    `fresh` stages get new topics, and `kept` ones only a new plan. `script` has the script's changed fields. `replaces`
    is the fingerprint of the entries from which the attempt began.
    """

    fresh: list[StageEntry]
    kept: list[StageEntry]
    script: dict[str, Any]
    replaces: str


class EarlierVersion(TypedDict):
    """A replaced version of a script, which may have a batch to finish (`jobs.py`)."""

    script: dict[str, Any]
    queries: list[StageEntry]
    revision: int


class EarlierCalls(TypedDict):
    """The `Calls` of a replaced revision's function. They are superseded once later code has finished a call with rows."""

    code: str
    is_superseded: bool
    calls: dict[str, Any]


class SeenWrites(TypedDict):
    """The writes that a query's function was last seen to make, as in its `QueryRecord`.

    `revisions` has the calls that may rule out a repair (`function_calls.py`).
    """

    writes: list[list[str]]
    write_refs: NotRequired[list[dict[str, str]]]
    plain_appends: list[str]
    revisions: NotRequired[list[EarlierCalls]]


class EarlierTables(TypedDict):
    """The targets of a query's function, each with the last revision that has `declared` it, or has only `seen` it."""

    declared: dict[str, int]
    seen: dict[str, int]


class Replacement(TypedDict):
    """A script's latest `deploy --replace`: the revision that it created, and whether it had `--keep-undelivered`.

    `code_revision` is set if it kept the code, packages, time zone and stages: the revision that last changed those.
    `allow_differences` has the queries that it may give an aggregate without history, also if they start later.
    """

    revision: int
    keeps_undelivered: bool
    code_revision: NotRequired[int]
    allow_differences: NotRequired[list[str]]


class HistoryEntry(TypedDict):
    """A kept revision of the pipeline's code. `revisions.Revision` explains the fields."""

    revision: int
    at: float | None
    code: str
    file: NotRequired[str]
    reverts_to: NotRequired[int]
    declared: NotRequired[dict[str, Any]]
    unseen_queries: NotRequired[list[str]]
    key_shapes: NotRequired[dict[str, Any]]
    git: NotRequired[dict[str, Any]]


class PipelineBody(TypedDict):
    """A deployed pipeline. `queries` has the stages of all its queries, and `retired` those that a replacement removed.

    A script has an empty `sql`, and `script` is the JSON of its `Script`. `origin` names the original of a clone.
    `key_java` has the version of Java for each query whose keys hold the text of a double.
    """

    sql: str
    sources: list[SourceEntry]
    queries: list[StageEntry]
    deployed_at: float
    script: NotRequired[dict[str, Any]]
    origin: NotRequired[str]
    revision: NotRequired[int]
    history: NotRequired[list[HistoryEntry]]
    retired: NotRequired[list[StageEntry]]
    earlier: NotRequired[list[EarlierVersion]]
    earlier_writes: NotRequired[dict[str, SeenWrites]]
    earlier_tables: NotRequired[dict[str, EarlierTables]]
    replacement: NotRequired[Replacement]
    generation: NotRequired[int]
    next: NotRequired[PendingGeneration]
    key_java: NotRequired[dict[str, int]]


def empty_body(deployed_at: float = 0.0) -> PipelineBody:
    """The body of a pipeline without code."""
    return {"sql": "", "sources": [], "queries": [], "deployed_at": deployed_at}


def is_well_formed(body: Any) -> bool:
    """Whether this JSON has the fields of a body, and plans that this release can read."""
    match body:
        case {"sql": str(), "sources": list(), "queries": list(), "deployed_at": float() | int()}:
            with suppress(RollforwardError, KeyError, TypeError, ValueError):
                stages_of(all_entries(body))
                return isinstance(body.get("script", {"queries": []})["queries"], list)
    return False


def revision_of(body: PipelineBody) -> int:
    """The version of the pipeline's code and plans. The first deploy's is 1."""
    return body.get("revision", 1)


def code_revision_of(body: PipelineBody) -> int:
    """The revision since which no replacement has changed a script's code, packages, time zone or stages."""
    replacement = body.get("replacement")
    return 1 if replacement is None else replacement.get("code_revision", replacement["revision"])


def generation_of(stored: PipelineBody | StageEntry) -> int:
    """The generation of a pipeline or a stage; 0 before the first rescale or import."""
    return stored.get("generation", 0)


def pending_entries(body: PipelineBody) -> list[StageEntry]:
    """The stages whose new generation is being loaded, or was when its command was killed."""
    return body["next"]["fresh"] if "next" in body else []


def all_entries(body: PipelineBody) -> list[StageEntry]:
    """The pipeline's stages, including those of queries that a replacement removed."""
    return [*body["queries"], *body.get("retired", ())]


def stages_of(entries: Iterable[StageEntry]) -> list[Stage]:
    """The plans of these entries."""
    return [stage_from_json(entry["plan"]) for entry in entries]


def with_plan(entry: StageEntry, stage: Stage) -> StageEntry:
    """The entry of a stage that keeps its topics and gets this plan."""
    replaced = stage_from_json(entry["plan"])
    # A script's earlier code is found by its own fingerprint, and builds its own plan.
    if replaced.kind == SCRIPT or replaced.fingerprint in (stage.fingerprint, *entry.get("earlier_plans", ())):
        return {**entry, "plan": stage.text}
    return {**entry, "plan": stage.text, "earlier_plans": [*entry.get("earlier_plans", ()), replaced.fingerprint]}


def has_changelog(entry: StateTopicIds) -> bool:
    """Whether a changelog was created for the stage. Earlier releases gave one to stages without state too."""
    return not entry.get("changelog_topic_id", "").startswith(NO_CHANGELOG)


def state_topics(pipeline: str, entry: StageEntry) -> dict[str, str]:
    """The names and ids of a stage's batches topic and, if it has one, its changelog."""
    stage = stage_from_json(entry["plan"]).name
    topics = {names.batches_topic(pipeline, stage, generation_of(entry)): entry["batches_topic_id"]}
    if has_changelog(entry):
        topics[names.changelog_topic(pipeline, stage, generation_of(entry))] = entry["changelog_topic_id"]
    return topics
