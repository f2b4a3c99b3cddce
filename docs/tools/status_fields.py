"""The fields of `rollforward status --json`, for docs/reference/cli.md. A unit test compares them with a real answer."""

from enum import StrEnum

from ops.observability.delays import Reason
from ops.observability.states import Health, State
from pipelines.metastore.progress import Trouble
from statestore.errors import Fault
from statestore.recovery.planner import Strategy

_HEAD = """## Fields of `status --json`

`rollforward status --json` prints one object. This command lists the pipelines that need attention:

```sh
rollforward status --json | jq -r '.pipelines[].verdict | select(.health != "ok") | "\\(.pipeline): \\(.cause)"'
```

Times are Unix seconds, unless the name ends in `_ms`. A value that is unknown or does not apply is null or empty. Match on
`state`, `health` and `fault`, because a release may reword the texts."""


def _one_of(values: type[StrEnum]) -> str:
    *others, last = (f"`{each.value}`" for each in values)
    return f"{', '.join(others)} or {last}"


# A field's JSON type and meaning. A `map` is an object whose keys are data, such as the names of queries.
Fields = dict[str, tuple[str, str]]
_LAG: Fields = {
    "lag_offsets": ("number", "Unread offsets, or rows of a table."),
    "lag_seconds": ("number", "The [age](lag.md#lag) of the oldest unread record; 0 if there is none."),
    "lag_error": ("string", "Why one of those is null."),
    "late_records": ("number", "[Late rows](lag.md#late-rows) since the deploy."),
}
_SUGGESTION: Fields = {
    "queries": ("list", "The queries that would gain."),
    "cores": ("number", "The cores that the pipeline can use."),
    "tasks": ("number", "The suggested number of tasks."),
    "text": ("string", "The advice, with its command."),
}
# Each object's fields, by its path. `[]` stands for each element of a list.
OBJECTS: dict[str, Fields] = {
    "": {
        "version": ("string", "The version of Rollforward that ran the command."),
        "bootstrap_servers": ("string", "The Kafka in use: the local stack's, or else that of the setting."),
        "pipelines": ("list", "Every pipeline, or the one that you named."),
        "agent": ("object", "The agents. Present only with the setting `agent`."),
        "stack": ("object", "The local stack."),
    },
    "pipelines[]": {
        "pipeline": ("string", "Its name."),
        "verdict": ("object", "Whether it needs attention, and why."),
        "desired": ("string", "`running` or `stopped`: what it was last asked to do."),
        "state": (
            "string",
            "What its latest driver reports: `starting`, `recovering`, `running`, `stopping`, `stopped`, `finished`, "
            "`failed` or `fenced`. It is `dead` if the process has disappeared, and `never started` without a driver.",
        ),
        "alive": ("boolean", "Whether the driver's process runs. On another machine, its heartbeat decides."),
        "pid": ("number", "The live driver's process id."),
        "host": ("string", "The machine of the latest driver."),
        "agent": ("string", "The agent that started that driver."),
        "heartbeat_age_s": ("number", "Seconds since its last heartbeat."),
        "error": ("string", "The error that the driver reports, or with which it ended."),
        "trouble": ("string", f"The kind of a live driver's `error`: {_one_of(Trouble)}."),
        "needs_recovery": ("string", "Why the driver must be replaced."),
        "records": ("number", "Input records since the deploy, summed over the queries."),
        "newest_batches": ("map", "The number of each query's newest batch."),
        "lag": ("number", "The offsets that were unread after those batches. `lag_offsets` is the current value."),
        "lag_offsets": ("number", "Unread offsets, summed over the queries."),
        "lag_seconds": ("number", "The largest [age](lag.md#lag) of an unread record; 0 if there is none."),
        "lag_error": _LAG["lag_error"],
        "late_records": ("number", "[Late rows](lag.md#late-rows) since the deploy, summed over the queries."),
        "query_lags": ("list", "The lag and watermark of each query."),
        "dead_letters": ("number", "All dead letters that need action. Null if their topic cannot be read."),
        "dead_letter_reasons": ("map", "Their number for each reason."),
        "queries": ("list", "A script's queries. Empty for SQL."),
        "progress": ("list", "What a live driver reports about the [progress](progress.md) of each query."),
        "recovery": ("object", "How long a [recovery](recovery.md) would take, and how far a running one is."),
        "standbys": ("list", "The [standbys](standbys.md) that a live driver's tasks should have."),
        "revisions": ("list", "The deploys of its code that it keeps, oldest first."),
        "pending_change": ("object", "An unfinished rescale, import or rewind."),
        "suggested_rescale": ("object", "Advice to add tasks, because their number limits the throughput."),
        "suggested_one_task": ("object", "Advice to use one task, for a light pipeline on a crowded machine."),
        "metrics_url": ("string", "The address of a live driver's [metrics](metrics.md), if it runs on this machine."),
        "spark_url": ("string", "The address of a live driver's Spark UI."),
    },
    "pipelines[].verdict": {
        "pipeline": ("string", "The pipeline's name."),
        "health": ("string", f"{_one_of(Health)}."),
        "state": ("string", f"The [state](dagster.md#state-and-lag) that is shown: {_one_of(State)}."),
        "headline": ("string", "The state and health in a few words, such as `Running, far behind`."),
        "cause": ("string", "One line that explains the headline."),
        "fault": ("string", f"Set if a dependency is the cause: {_one_of(Fault)}."),
        "failure": ("object", "Set if the driver's error or death is the cause."),
        "behind": ("string", "The lag in words, such as `caught up`."),
        "lag": ("number", "The pipeline's `lag_offsets`."),
        "lag_s": ("number", "The pipeline's `lag_seconds`."),
        "upstream": ("object", "Set if [input waits upstream](status.md#is-a-table-current), or if that is unknown."),
        "undo": ("object", "Set while a rewind is running, and after one was interrupted."),
        "dead_letters": ("map", "The dead letters of the last 24 hours that need action, by reason."),
        "warnings": ("list", "The [standing warnings](status.md#standing-warnings), oldest first."),
    },
    "pipelines[].verdict.upstream": {
        "pipeline": ("string", "The pipeline of the slowest query."),
        "query": ("string", "That query."),
        "reason": ("string", f"{_one_of(Reason)}."),
        "is_certain": ("boolean", "Whether it is known to have unread input."),
        "lag_s": ("number", "The age of the oldest input that has not arrived."),
    },
    "pipelines[].verdict.undo": {
        "step": ("string", "The last step that it has begun."),
        "run_id": ("string", "The id of its Dagster run, or empty."),
        "is_running": ("boolean", "False if it was interrupted."),
    },
    "pipelines[].verdict.warnings[]": {
        "id": ("number", "The number by which `dismiss` ends it."),
        "query": ("string", "The query's name."),
        "kind": ("string", "`owed-backfill`, `unsafe-write` or `lost-checkpoint`."),
        "text": ("string", "What is wrong, and the commands that end the warning."),
        "from_ms": ("number", "The start of the range whose backfill ends it."),
        "to_ms": ("number", "The end of that range, exclusive."),
    },
    "pipelines[].verdict.failure": {
        "kind": ("string", "The exception's class."),
        "message": ("string", "The first 1,000 characters of its message."),
        "query": ("string", "The query's name in your script or SQL."),
        "frames": ("list", "Your code's last 12 frames, outermost first."),
        "details": ("map", "Facts about the error, such as a topic."),
        "hint": ("string", "The next step."),
        "since": ("number", "When the failure began."),
        "revision": ("number", "The revision that failed."),
        "revision_at": ("number", "When that revision first started."),
        "attempt": ("number", "The number of the restart in progress."),
        "next_attempt": ("number", "The number of the next restart. It needs a running agent, local stack or Dagster."),
        "next_attempt_at": ("number", "When that restart is due."),
        "given_up": ("boolean", "Whether `restart_attempts_max` was reached."),
    },
    "pipelines[].verdict.failure.frames[]": {
        "file": ("string", "The file of your code."),
        "line": ("number", "The line's number."),
        "function": ("string", "The function's name."),
        "source": ("string", "The line's text, with [secrets masked](status.md#secrets)."),
    },
    "pipelines[].query_lags[]": {
        "query": ("string", "The query's name."),
        **_LAG,
        "oldest_unread_ms": ("number", "The timestamp of the oldest unread record."),
        "watermark_ms": ("number", "The [watermark](lag.md#watermarks) after the newest batch."),
    },
    "pipelines[].queries[]": {
        "query": ("string", "The query's name."),
        "engine": ("string", "Where it runs: `rollforward` or `spark`."),
        "steps": ("string", "Which of its steps run in [Arrow](pyspark-arrow.md), in words."),
        "state": ("string", "Where its state and offsets are kept, in words."),
        "sink": ("string", "Where it writes, in words."),
        "guarantee": (
            "string",
            "The [sink's guarantee](sinks.md): `exactly-once`, `idempotent`, `at-least-once`, `per-write` or `not-durable`.",
        ),
        "repeated_writes": ("number", "Writes that a retried batch has repeated, and so may have duplicated."),
        "difference": ("string", "A warning if its results can [differ from Spark's](spark-differences.md)."),
        "undo_advice": (
            "string",
            "What to [declare](rewind.md#a-functions-tables) so that a rewind can undo its function.",
        ),
    },
    "pipelines[].progress[]": {
        "query": ("string", "The query's name."),
        "interval_s": ("number", "Its trigger interval."),
        "finished_batch": ("number", "The last batch that this driver has finished."),
        "has_progressed": ("boolean", "Whether it has finished a batch or found no input under this driver."),
        "open_s": ("number", "The age of the running batch; 0 between batches."),
        "silent_s": ("number", "The time since that batch's last sign of progress."),
        "line": ("string", "Where your code was last seen in that batch, such as `job.py:12 in write`."),
        "is_retrying": ("boolean", "Whether that batch waits for the end of an outage."),
        "cuts": ("number", "How many earlier drivers were replaced because that batch hung."),
        "usual_s": ("number", "The longest silence in its recent batches."),
        "usual_batch_s": ("number", "The duration of its longest recent batch."),
        "timeout_s": ("number", "The driver's `progress_timeout_s`."),
    },
    "pipelines[].recovery": {
        "estimated_s": ("number", "How long a live driver's stores would take to restore onto empty disks."),
        "wanted_s": ("number", "The setting `recovery_time_s`."),
        "restoring": ("object", "During a restore, the progress of the slowest task."),
        "last": ("object", "The live driver's last recovery."),
    },
    "pipelines[].recovery.restoring": {
        "percent": ("number", "How much is done."),
        "left_s": ("number", "The estimated time that is left."),
        "stalled_s": ("number", "The time since it last advanced."),
    },
    "pipelines[].recovery.last": {
        "estimated_s": ("number", "How long it was expected to take."),
        "seconds": ("number", "How long it took."),
        "ways": ("map", f"The number of tasks for each strategy: {', '.join(f'`{way.value}`' for way in Strategy)}."),
    },
    "pipelines[].standbys[]": {
        "task": ("string", "The task's name."),
        "server": ("string", "The address of its standby."),
        "state": (
            "string",
            "`ready` if `lag_s` is at most 30, or else `catching up`. `failing` if the last [round](standbys.md#lag) failed. "
            "`unplaced` if there is no pool or no other host.",
        ),
        "lag_s": ("number", "The standby has every commit that is older than this. Null until its first round ends."),
        "batch": ("number", "The batch that the last round reached."),
        "lag_records": ("number", "The changelog offsets that were committed during that round."),
        "problem": ("string", "Why it is failing or unplaced."),
    },
    "pipelines[].revisions[]": {
        "revision": ("number", "Its number."),
        "at": ("number", "When it was deployed."),
        "code": ("string", "The fingerprint of its SQL, or of its script's files and launch line."),
        "file": ("string", "The script's name."),
        "reverts_to": ("number", "The revision whose code it has deployed again."),
        "git": ("object", "The commit, if it was deployed from a git checkout."),
    },
    "pipelines[].revisions[].git": {
        "id": ("string", "The commit's hash."),
        "is_modified": ("boolean", "Whether the checkout had changes, or untracked files of the job."),
        "url": ("string", "Its page at the remote `origin`, without any login, or empty."),
    },
    "pipelines[].pending_change": {
        "operation": ("string", "`rescale`, `import` or `rewind`."),
        "tasks": ("number", "A rescale's new number of tasks, until the pipeline has switched to it."),
        "text": ("string", "What you can do about it."),
    },
    "pipelines[].suggested_rescale": _SUGGESTION,
    "pipelines[].suggested_one_task": _SUGGESTION,
    "agent": {
        "name": ("string", "The setting `agent`, which names the group."),
        "running": ("boolean", "Whether an agent can start a driver."),
        "problem": ("string", "Why none can."),
        "members": ("list", "The group's agents."),
    },
    "agent.members[]": {
        "name": ("string", "The agent's name."),
        "host": ("string", "Its machine."),
        "running": ("boolean", "Whether it sends heartbeats."),
        "problem": ("string", "Why it cannot take requests."),
        "url": ("string", "Its HTTP address."),
        "pipelines": ("list", "The names of its pipelines that should run."),
        "maintenance_errors": ("map", "The cause for each maintenance job that fails."),
    },
    "stack": {
        "home": ("string", "The data directory."),
        "components": ("list", "The stack's processes."),
        "bootstrap_servers": ("string", "The address of its Kafka. Each address is null while its server is stopped."),
        "dagster_url": ("string", "The address of Dagster."),
        "api_url": ("string", "The address of the [HTTP API](http.md)."),
        "s3_endpoint": ("string", "The address of its S3 server."),
        "schema_registry_url": ("string", "The address of its Schema Registry."),
        "prometheus_url": ("string", "The address of Prometheus."),
        "alertmanager_url": ("string", "The address of Alertmanager."),
        "java_home": ("string", "The Java that it uses."),
        "started": ("list", "Empty here. In the answer of `up`, the processes that the call has started."),
    },
    "stack.components[]": {
        "name": ("string", "The process, such as `kafka`."),
        "state": ("string", "`running`, `stopped`, or `dead` if it has exited without `down`."),
        "pid": ("number", "Its process id."),
        "address": ("string", "Where it listens."),
        "uptime_s": ("number", "For how long it has run."),
        "log": ("string", "The path of its log."),
    },
}


def section() -> str:
    """The part of the page that has a table for each object."""
    lines = [_HEAD]
    for path, fields in OBJECTS.items():
        lines += ["", f"### Fields of `{path}`"] if path else []
        lines += ["", "| Field | Type | Meaning |", "|---|---|---|"]
        for name, (kind, meaning) in fields.items():
            inner = f"{path}.{name}".removeprefix(".") + ("[]" if kind == "list" else "")
            shown = f"[{kind}](#{_anchor(inner)})" if inner in OBJECTS else kind
            lines.append(f"| `{name}` | {shown} | {meaning} |")
    return "\n".join(lines)


def _anchor(path: str) -> str:
    return "fields-of-" + path.replace("[]", "").replace(".", "")
