"""Generates the marked tables and charts of `docs/reference/benchmarks.md` from the saved results."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.benchmarks import plots, report
from tests.benchmarks.goals import GOALS, SPARK, STREAMS
from tests.benchmarks.report import Row, ratio_of, rounds_of, value_of
from tests.benchmarks.scenarios import SCENARIOS
from tests.benchmarks.workloads import ALL, SCRIPTS, WORKLOADS, Workload

BEGIN = "<!-- results: written by make bench -->"
END = "<!-- end of results -->"
# The metrics that are shown as a ratio to the peer's.
COMPARED = {"records_per_s": "ratio", "whole_run_records_per_s": "with start-up", "memory_mb": "memory ratio"}
# The scenarios that share a table, with a column for each size and system.
LARGE_STATE = ("large-state-tenth", "large-state")
# The metrics in the table of a wide and remote Kafka.
REMOTE = {
    "p50_ms": "median (ms)",
    "p99_ms": "99th percentile (ms)",
    "records_per_s": "steady records/s",
    "driver_first_s": "kill to first result (s)",
}
# The `--label` of the saved runs of an earlier release, which the page leaves out.
RELEASE = "0.6.0"
# The scenarios, systems and metrics of the table of a light pipeline.
LIGHT = {
    "CPU per batch, SQL (ms)": ("latency", report.OURS, "cpu_per_batch_ms"),
    "CPU per batch, script (ms)": ("latency", report.OUR_SCRIPT, "cpu_per_batch_ms"),
    "CPU while idle (% of one core)": ("idle", report.OURS, "cpu_percent_of_a_core"),
    "median latency, SQL (ms)": ("latency", report.OURS, "p50_ms"),
    "median latency of thirty pipelines (ms)": ("light", report.OURS, "p50_ms"),
    "connections to three brokers": ("connections", report.OURS, "connections"),
}
# The metrics in the table of all runs.
DETAILS = {
    "first_minute_records": "records in the first 60 s",
    "records_per_s": "steady (records/s)",
    "cpu_us_per_record": "CPU per record (µs)",
    "first_commit_s": "first commit (s)",
    "whole_run_s": "last commit (s)",
    "commit_interval_s": "commit interval (s)",
    "memory_mb": "peak memory (MiB)",
}
# Column headings of the scenarios' metrics, where the metric's name does not say enough.
HEADINGS = {
    "p50_ms": "median",
    "p99_ms": "99th percentile",
    "p50_s": "median latency to gold",
    "p99_s": "99th percentile",
    "gold_commits": "gold's commits behind these",
    "backlog_per_s": "backlog through to gold",
    "cpu_percent_of_a_core": "CPU, share of one core",
    "cpu_per_batch_ms": "CPU per batch",
    "cpu_cores": "CPU",
    "pss_mb": "memory, PSS",
    "driver_first_s": "kill to first result",
    "driver_fastest_s": "fastest kill",
    "driver_slowest_s": "slowest kill",
    "driver_all_s": "kill to all results",
    "other_cpu_percent": "CPU taken by other work",
    "driver_recovery_s": "slowest opening of a store",
    "server_first_s": "store server kill to first result",
    "new_keys_per_s": "new keys",
    "updates_per_s": "updates",
    "own_cpu_us": "CPU per record",
    "store_cpu_us": "of which store servers",
    "broker_cpu_us": "the broker's CPU per record",
    "s3_cpu_us": "MinIO's CPU per record",
    "memory_mb": "peak memory",
    "kill_s": "gap after a kill",
    "lost_disk_s": "gap after a lost disk",
    "restore_s": "restore after that",
    "estimated_restore_s": "its estimate beforehand",
    "lost_host_s": "gap after a lost host, with standbys",
    "minutes": "duration",
    "seconds": "restore time",
    "estimated_seconds": "planner's estimate",
    "uploaded_percent": "second snapshot's upload",
    "loss_percent": "throughput loss during a snapshot",
}


def update(docs: Path) -> str:
    """Write the main tables and the charts, if `docs` has the page. Returns those tables, the targets and all runs."""
    rows, page = report.read(report.results_file(docs)), docs / "benchmarks.md"
    images = plots.draw(rows, docs / "images") if page.exists() else []
    parts = [
        *comparison_section(rows, "The same script on Spark and here", SCRIPTS, SPARK, "Spark"),
        *comparison_section(rows, "SQL beside Kafka Streams", WORKLOADS, STREAMS, "Kafka Streams"),
        *(f"![{title}](images/{file})" for title, file in images),
        *lakehouse_section(rows),
        *remote_section(rows),
        *large_state_section(rows),
        *light_section(rows),
        *scenario_sections(rows),
        *failures(rows),
    ]
    if page.exists():
        replace_between(page, BEGIN, END, "\n\n".join(parts))
    return "\n\n".join([*parts, *runs_section(rows), *goals_section(rows), *origins(rows)])


def replace_between(page: Path, first: str, last: str, text: str) -> None:
    """Replace the text between two marker lines. Raises ValueError if the page lacks one."""
    before, begin, rest = page.read_text().partition(first)
    _, end, after = rest.partition(last)
    if not begin or not end:
        raise ValueError(f"{page} needs the lines {first} and {last}")
    page.write_text(before + "\n\n".join(filter(None, [begin, text, end])) + after)


def comparison_section(
    rows: Sequence[Row], title: str, workloads: Mapping[str, Workload], pair: tuple[str, str], peer: str
) -> list[str]:
    """A table of Rollforward beside its peer. Empty if no workload has run."""
    lines = []
    for name, workload in workloads.items():
        if pair[0] in systems(rows, name):
            rates = [shown(value_of(rows, name, system, "records_per_s")) for system in pair]
            ratios = [ratio_of(rows, name, pair, metric) for metric in COMPARED]
            cells = ["–" if ratio is None else f"{ratio:.2f}" for ratio in ratios]
            lines.append([workload.what, *rates, *cells, shown(value_of(rows, name, pair[0], "memory_mb"))])
    heads = ["steady records/s", "Rollforward", peer, *COMPARED.values(), "Rollforward's peak (MiB)"]
    return [f"## {title}", table(heads, lines)] if lines else []


def lakehouse_section(rows: Sequence[Row]) -> list[str]:
    """One table of the lakehouse job, with Rollforward's ratios to default and to tuned Spark. Empty if it has not run."""
    measured, lines = systems(rows, "lakehouse"), []
    peers = [each for each in ("spark", "spark-tuned") if each in measured]
    for metric, unit in SCENARIOS["lakehouse"].units.items():
        values = [value_of(rows, "lakehouse", system, metric) for system in measured]
        ratios = [ratio_of(rows, "lakehouse", (report.OUR_SCRIPT, peer), metric) for peer in peers]
        lines.append([f"{heading(metric)} ({unit})", *map(shown, [*values, *ratios])])
    heads = ["", *measured, *(f"ratio to {peer}" for peer in peers)]
    return ["## A lakehouse job", table(heads, lines)] if measured else []


def remote_section(rows: Sequence[Row]) -> list[str]:
    """One table of the runs with many partitions or through the relay. Empty if there are none."""
    lines = []
    for name in sorted({row["workload"] for row in rows if ", " in row["workload"]}):
        for metric, what in REMOTE.items():
            values = {
                system.removesuffix("-transactional"): value_of(rows, name, system, metric)
                for system in systems(rows, name)
            }
            if any(values.values()):
                lines.append([f"{name}: {what}", *(shown(values.get(system)) for system in (*STREAMS, *SPARK))])
    heads = ["", "Rollforward, SQL", "Kafka Streams", "Rollforward, script", "Spark"]
    return ["## A wide and remote Kafka", table(heads, lines)] if lines else []


def large_state_section(rows: Sequence[Row]) -> list[str]:
    """One table of the runs with a large state. Empty if there are none."""
    runs = [(name, system) for name in LARGE_STATE for system in systems(rows, name)]
    lines = [
        [f"{heading(metric)} ({unit})", *(shown(value_of(rows, *run, metric)) for run in runs)]
        for metric, unit in SCENARIOS[LARGE_STATE[0]].units.items()
        if metric != "state_keys"
    ]
    heads = [f"{system}, {shown(value_of(rows, name, system, 'state_keys'))} keys" for name, system in runs]
    return ["## Large state and its recovery", table(["", *heads], lines)] if runs else []


def light_section(rows: Sequence[Row]) -> list[str]:
    """A table of a light pipeline's costs. Empty if none was measured."""
    lines = [[what, shown(value)] for what, run in LIGHT.items() if (value := value_of(rows, *run)) is not None]
    heads = ["at 200 records/s, default settings", "Rollforward"]
    return ["## The cost of a light pipeline", table(heads, lines)] if lines else []


def runs_section(rows: Sequence[Row]) -> list[str]:
    """A table of every system on every backlog. Empty if none has run."""
    lines = []
    for name in ALL:
        for system in systems(rows, name):
            values = (shown(value_of(rows, name, system, metric)) for metric in DETAILS)
            lines.append([f"`{name}`", system, str(rounds_of(rows, name, system)), *values])
    runs = table(["", "system", "rounds", *DETAILS.values()], lines)
    return ["## All runs on a backlog", runs] if runs else []


def scenario_sections(rows: Sequence[Row]) -> list[str]:
    """One section for each scenario that has results. Those of `recovery.py` have the keys in their names."""
    rows = [row for row in rows if not row["system"].endswith(RELEASE)]
    restores = (row["workload"] for row in rows if row["workload"].startswith("recover-"))
    shown_elsewhere = (*LARGE_STATE, "connections", "lakehouse")
    titles = {name: scenario.what for name, scenario in SCENARIOS.items() if name not in shown_elsewhere}
    titles |= dict.fromkeys(restores, "restore a query's stores to an empty disk")
    found = []
    for name, what in titles.items():
        if of := [row for row in rows if row["workload"] == name]:
            units = {row["metric"]: row["unit"] for row in of if row["value"] is not None}
            heads = ["", *(f"{heading(metric)} ({unit})" for metric, unit in units.items())]
            lines = [
                [system, *(shown(value_of(of, name, system, each)) for each in units)] for system in systems(of, name)
            ]
            found += [f"## `{name}`: {what}", *filter(None, [table(heads, lines)])]
    return found


def goals_section(rows: Sequence[Row]) -> list[str]:
    """The targets that have been measured, and how many have not. Empty if none has."""
    lines = []
    for goal in GOALS:
        if (found := goal.found(rows)) is not None:
            count, wanted = len(goal.measured(rows)), len(goal.workloads)
            met = "**no**" if not goal.is_met(found) else "yes" if count == wanted else "incomplete"
            text = goal.text if count == wanted else f"{goal.text} ({count} of {wanted} workloads)"
            bound = f"{'≥' if goal.at_least else '≤'} {shown(goal.bound)}"
            lines.append([text, bound, shown(found), met, str(goal.rounds(rows))])
    missing = len(GOALS) - len(lines)
    remark = [f"Not measured: {missing} further targets in `tests/benchmarks/goals.py`."] if missing else []
    return ["## Targets", table(("measurement", "target", "result", "met", "rounds"), lines), *remark] if lines else []


def failures(rows: Sequence[Row]) -> list[str]:
    """Notes on runs without a result."""
    return [f"`{row['workload']}` on {row['system']}: `{row['note'][:200]}`" for row in rows if row["value"] is None]


def origins(rows: Sequence[Row]) -> list[str]:
    """The commands, dates and commits of the results."""
    return list(dict.fromkeys(f"Measured with `{row['command']}`, {_when(row['versions'])}." for row in rows))


def _when(versions: Mapping[str, str]) -> str:
    return versions["date"] + (f", commit {versions['commit']}" if "commit" in versions else "")


def systems(rows: Sequence[Row], workload: str) -> list[str]:
    """The systems that have results for a workload, in the order in which they first ran."""
    return list(
        dict.fromkeys(row["system"] for row in rows if row["workload"] == workload and row["value"] is not None)
    )


def shown(number: float | None) -> str:
    """A value formatted for display."""
    if number is None:
        return "–"
    return f"{number:,.0f}" if abs(number) >= 100 else f"{number:.3g}"


def heading(metric: str) -> str:
    """A metric's column heading: its entry in `HEADINGS`, or its name without the unit."""
    if metric in HEADINGS:
        return HEADINGS[metric]
    for unit in ("_per_s", "_per_hour", "_of_a_core", "_ms", "_s", "_mb", "_percent"):
        metric = metric.removesuffix(unit)
    return metric.replace("_", " ")


def table(heads: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    """A Markdown table, or nothing if it has no lines."""
    rule = ["---", *("---:" for _ in heads[1:])]
    return "\n".join("| " + " | ".join(cells) + " |" for cells in (heads, rule, *lines)) if lines else ""
