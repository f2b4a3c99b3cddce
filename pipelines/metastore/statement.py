"""A client's request to the metastore: its text, its kind and the pipeline it applies to.

The kinds are `deploy` (deploy a SQL script as a pipeline), `start` and `stop` (RESUME and PAUSE, which set the desired
state), `drop` (DROP PIPELINE), `sql` (one statement that defines or drops a stream, table or query), `schedule` (set or
remove a backfill schedule), `describe` (set owners and a start schedule), `deploy-job` and `add-query` (for a
PySpark script; see `jobs.py`), `generation` (a step of a rescale or an import; see `generations.py`), `rewind` (see
`rewinds.py`), `use-checkpoint` (see `checkpoint_uses.py`), `use-java` (see `driver/key_java.py`) and `identify` (see
`signing.py`). The log shows the text to users, but the kind and the names determine the effect.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from pipelines.metastore.checkpoint_uses import Cause, CheckpointUse
from pipelines.metastore.command import NAME_LENGTH_MAX
from pipelines.metastore.revisions import GitCommit
from pipelines.metastore.schedules import BackfillSchedule
from pipelines.plan.stage import Stage
from statestore.errors import InvalidInput

DEPLOY, START, STOP, DROP, SQL = "deploy", "start", "stop", "drop", "sql"
SCHEDULE = "schedule"
DEPLOY_JOB, ADD_QUERY = "deploy-job", "add-query"
DESCRIBE = "describe"
GENERATION, REWIND = "generation", "rewind"
USE_CHECKPOINT, USE_JAVA = "use-checkpoint", "use-java"
# Not among `KINDS`, which are about a pipeline.
IDENTIFY = "identify"
KINDS = (
    *(DEPLOY, START, STOP, DROP, SQL, SCHEDULE, DEPLOY_JOB, ADD_QUERY, DESCRIBE),
    *(GENERATION, REWIND, USE_CHECKPOINT, USE_JAVA),
)
BEGIN, SWITCH, CANCEL = "begin", "switch", "cancel"
PLAN, FAIL, END = "plan", "fail", "end"
# The origin of a stage that waits for its state from Spark. No pipeline can have this name.
SPARK_CHECKPOINT = "a Spark checkpoint"


@dataclass(frozen=True)
class Job:
    """A PySpark script as it is submitted to the metastore: its description and the stages of its queries.

    archive: at deploy, the script's files as text (`scripts/deployment/stored_code.py`).
    keep: when replacing a script, the code fingerprints of earlier versions that may still have a batch to finish.
    imports: the stages that must not run until they have their state from a Spark checkpoint.
    is_changed: a replacement is a new revision even if its code and plans are the deployed ones.
    rewrites_code: only the `archive` of a kept version is stored again.
    keeps_undelivered: the sink may get those undelivered rows that the replacement cannot compute again.
    """

    script: dict[str, Any]
    stages: tuple[Stage, ...]
    archive: str = field(default="", repr=False)
    keep: frozenset[str] = frozenset()
    imports: frozenset[str] = frozenset()
    is_changed: bool = False
    keeps_undelivered: bool = False
    rewrites_code: bool = False


@dataclass(frozen=True)
class GenerationStep:
    """A step towards a new generation of a pipeline's state: `BEGIN`, or `SWITCH` or `CANCEL` of the attempt `number`.

    A begin names the stages that get `fresh` topics, those that are `kept` with a new plan, and new fields of the
    `script`. `replaces` is the fingerprint of the entries that it was planned from.
    """

    action: str
    number: int = 0
    fresh: tuple[Stage, ...] = ()
    kept: tuple[Stage, ...] = ()
    script: dict[str, Any] = field(default_factory=dict)
    replaces: str = ""


@dataclass(frozen=True)
class RewindStep:
    """A step of one `attempt` at a rewind: `BEGIN`, `PLAN` with the `plan`, `FAIL` or `END`.

    A begin has the `request`, and what it was checked against: the pipeline's `revision`, and the unfinished rewind
    that it `follows`, if any. It also has the revision of each `downstream` pipeline that it is to hold. An end
    `is_abandoned` if the plan was not carried out.
    """

    action: str
    attempt: str
    request_id: str
    request: dict[str, Any] = field(default_factory=dict)
    revision: int = 0
    follows: Mapping[str, Any] | None = None
    plan: dict[str, Any] | None = None
    downstream: Mapping[str, int] = field(default_factory=dict)
    is_abandoned: bool = False


@dataclass(frozen=True)
class Statement:
    """A request to the metastore, such as to deploy, start or drop a pipeline.

    `pipeline` is the pipeline that it creates or changes, and `names` are any other names it defines.
    `origin` is the pipeline that a clone is copied from, and otherwise empty. `backfill` is the schedule to set: a
    deploy without one keeps the current schedule, and a `schedule` statement without one removes it. A deploy with
    `replaces` may change the code of a deployed pipeline. `attributes` are the values that a `describe` statement sets.
    `reverts_to` is the revision whose code a replacement deploys again. `cause` is that of a start or a stop.
    `checkpoint` and `java` are a query's name, with what its driver has found. `allow_differences` names the queries
    to which a replacement may add an aggregate or a column without its history. Without `may_drop`, it is rejected if it
    drops a pipeline, or deletes a topic that has records.
    """

    kind: str
    pipeline: str
    text: str
    names: tuple[str, ...] = ()
    origin: str = ""
    backfill: BackfillSchedule | None = None
    job: Job | None = None
    replaces: bool = False
    attributes: dict[str, Any] | None = None
    generation: GenerationStep | None = None
    reverts_to: int | None = None
    rewind: RewindStep | None = None
    cause: Cause = Cause.COMMAND
    checkpoint: tuple[str, CheckpointUse] | None = None
    java: tuple[str, int] | None = None
    allow_differences: tuple[str, ...] = ()
    may_drop: bool = True
    # Where the code of a deploy comes from.
    git: GitCommit | None = None

    @property
    def logged(self) -> str:
        """The statement's text for the metastore's command log, with `--replace` and any schedule as comments.

        A request that repeats an idempotency key must have the same text.
        """
        text = f"{self.text}\n-- with --replace" if self.replaces else self.text
        # Released logs have these words, and a repeated request must match them.
        return text if self.backfill is None else f"{text}\n-- {self.backfill.describe('every table grouped by time')}"


def deploy_script(
    sql: str, pipeline: str, *, origin: str = "", backfill: BackfillSchedule | None = None, replaces: bool = False
) -> Statement:
    """A statement that deploys a SQL script as a pipeline."""
    return Statement(DEPLOY, pipeline, sql, origin=origin, backfill=backfill, replaces=replaces)


def deploy_job(
    pipeline: str, job: Job, *, replaces: bool = False, backfill: BackfillSchedule | None = None
) -> Statement:
    """A statement that deploys a PySpark script as a pipeline."""
    text = f"-- deploy {job.script['file']} (code {job.script['code'][:12]})"
    return Statement(DEPLOY_JOB, pipeline, text, backfill=backfill, job=job, replaces=replaces)


def add_query(pipeline: str, job: Job) -> Statement:
    """Build the metastore statement that adds the streaming queries of `job` to a deployed PySpark script."""
    names = ", ".join(query["name"] for query in job.script["queries"])
    return Statement(ADD_QUERY, pipeline, f"-- add query {names} to {pipeline}", job=job)


def rewrite_code(pipeline: str, job: Job) -> Statement:
    """A statement that stores a kept version of a script's code again, as the `archive` of `job`."""
    text = f"-- encrypt the code of {pipeline} with its current key"
    return Statement(ADD_QUERY, pipeline, text, job=replace(job, rewrites_code=True))


def schedule_backfill(pipeline: str, backfill: BackfillSchedule | None) -> Statement:
    """Sets the pipeline's backfill schedule; None removes it."""
    verb = "remove" if backfill is None else "set"
    return Statement(SCHEDULE, pipeline, f"-- {verb} the backfill schedule of {pipeline}", backfill=backfill)


def describe_pipeline(pipeline: str, owners: list[str], schedule: dict[str, str] | None, *, starts: bool) -> Statement:
    """Sets the pipeline's owners and start schedule.

    With `starts`, the first such statement also starts the pipeline.
    """
    attributes = {"owners": owners, "start_schedule": schedule, **({"state": "running"} if starts else {})}
    return Statement(
        DESCRIBE, pipeline, f"-- set the owners and the start schedule of {pipeline}", attributes=attributes
    )


def change_generation(pipeline: str, step: GenerationStep) -> Statement:
    """A statement that takes one step of a rescale or an import."""
    stages = ", ".join(f"{stage.name} with {stage.tasks} tasks" for stage in step.fresh)
    texts = {
        BEGIN: f"begin a generation of {pipeline}: {stages}",
        SWITCH: f"switch {pipeline} to generation {step.number}",
    }
    text = texts.get(step.action, f"cancel generation {step.number} of {pipeline}")
    return Statement(GENERATION, pipeline, f"-- {text}", generation=step)


def rewind_step(pipeline: str, step: RewindStep) -> Statement:
    """A statement that takes one step of a rewind."""
    return Statement(REWIND, pipeline, f"-- rewind {pipeline}: {step.action}", rewind=step)


def report_checkpoint(pipeline: str, query: str, use: CheckpointUse) -> Statement:
    """A statement that records the checkpoint of a query on Spark."""
    text = f"-- the checkpoint of {pipeline}.{query} is {use.state}"
    return Statement(USE_CHECKPOINT, pipeline, text, checkpoint=(query, use))


def report_java(pipeline: str, query: str, version: int) -> Statement:
    """A statement that records which Java writes a query's keys, unless that is recorded."""
    text = f"-- the keys of {pipeline}.{query} are written by Java {version}"
    return Statement(USE_JAVA, pipeline, text, java=(query, version))


def start_pipeline(pipeline: str, cause: Cause = Cause.COMMAND) -> Statement:
    """A statement that sets the pipeline's desired state to running."""
    return Statement(START, pipeline, f"RESUME {pipeline};", cause=cause)


def stop_pipeline(pipeline: str, cause: Cause = Cause.COMMAND) -> Statement:
    """A statement that sets the pipeline's desired state to stopped."""
    return Statement(STOP, pipeline, f"PAUSE {pipeline};", cause=cause)


def drop_pipeline(pipeline: str) -> Statement:
    """A statement that drops the pipeline and its state. Its result topics are kept."""
    return Statement(DROP, pipeline, f"DROP PIPELINE {pipeline};")


def sql_statement(text: str, pipeline: str = "") -> Statement:
    """A single SQL statement. `pipeline` is the pipeline of the query that it creates or drops, if already known."""
    return Statement(SQL, pipeline, text)


def require_key(key: str) -> str:
    """Validate and return an idempotency key. Raises `InvalidInput`."""
    if not key or len(key) > NAME_LENGTH_MAX or not key.isprintable():
        raise InvalidInput(
            "the idempotency key is invalid", key=key[:40], hint=f"use 1 to {NAME_LENGTH_MAX} printable characters"
        )
    return key
