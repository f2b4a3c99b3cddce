"""Generates the marked tables and plots of `docs/reference/benchmarks.md` from `benchmarks.json` next to it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.benchmarks import plots, report
from tests.benchmarks.goals import GOALS
from tests.benchmarks.report import Row
from tests.benchmarks.scenarios import SCENARIOS
from tests.benchmarks.systems import SYSTEMS
from tests.benchmarks.workloads import WORKLOADS

BEGIN = "<!-- results: written by make bench -->"
END = "<!-- end of results -->"
HEADS = (
    "",
    "guarantee",
    "whole run (records/s)",
    "Rollforward ÷ this",
    "steady (records/s)",
    "Rollforward ÷ this",
    "CPU µs per record",
    "duration",
    "first commit",
    "commit interval",
    "memory (MiB)",
)
# Column headings of the scenarios' metrics, where the metric's name does not say enough.
HEADINGS = {
    "cpu_percent_of_a_core": "CPU, share of one core",
    "driver_first_s": "restart to first result",
    "driver_all_s": "restart to all results",
    "driver_recovery_s": "state recovery alone",
    "server_first_s": "store server kill to first result",
    "server_all_s": "store server kill to all results",
    "minutes": "duration",
    "seconds": "restore time",
    "estimated_seconds": "planner's estimate",
    "uploaded_percent": "second snapshot's upload",
    "loss_percent": "throughput loss during a snapshot",
}


def update(docs: Path) -> None:
    """Regenerate tables and plots. Raises ValueError if the document has no markers."""
    rows = report.read(docs / "benchmarks.json")
    images = plots.draw(rows, docs / "images")
    document = docs / "benchmarks.md"
    text = document.read_text()
    before, begin, rest = text.partition(BEGIN)
    _, end, after = rest.partition(END)
    if not begin or not end:
        raise ValueError(f"{document} needs the lines {BEGIN} and {END}")
    parts = [
        *(f"![{title}](images/{file})" for title, file in images),
        *sections(rows),
        "### Targets",
        goals_table(rows),
    ]
    document.write_text(before + begin + "\n\n" + "\n\n".join(parts) + "\n\n" + end + after)


def goals_table(rows: Sequence[Row]) -> str:
    """The goals that have been measured, and how many have not."""
    lines = []
    for goal in GOALS:
        if (found := goal.found(rows)) is not None:
            bound = f"{'≥' if goal.at_least else '≤'} {goal.bound:,g}{' ×' if goal.at_least else ''}"
            met = "yes" if goal.met(found) else "**no**"
            lines.append([goal.text, bound, f"{found:,g}", met, str(goal.rounds(rows))])
    missing = len(GOALS) - len(lines)
    remark = f"\n\nNot measured: {missing} further targets in `tests/benchmarks/goals.py`." if missing else ""
    return table(("measurement", "target", "result", "met", "rounds"), lines) + remark


def sections(rows: Sequence[Row]) -> list[str]:
    """One section per measured workload, in definition order."""
    found = []
    for name, workload in WORKLOADS.items():
        if of := [row for row in rows if row["workload"] == name]:
            found += [f"### {name}: {workload.what}", throughput_table(of), *remarks(of)]
    for name, scenario in SCENARIOS.items():
        if of := [row for row in rows if row["workload"] == name]:
            found += [f"### {name}: {scenario.what}", scenario_table(of), *remarks(of)]
    return found + recovery_sections(rows)


def recovery_sections(rows: Sequence[Row]) -> list[str]:
    """The sections for `make bench-recovery`, whose workloads have the number of keys in their names."""
    found = []
    for name in dict.fromkeys(row["workload"] for row in rows if row["workload"].startswith("recover-")):
        of = [row for row in rows if row["workload"] == name]
        order = list(dict.fromkeys(row["system"] for row in of))
        found += [f"### {name}: restore a query's stores to an empty disk", scenario_table(of, order), *remarks(of)]
    return found


def throughput_table(rows: Sequence[Row]) -> str:
    """One row per system and one column per metric."""
    lines = []
    for system in systems(rows):
        value = {row["metric"]: row for row in rows if row["system"] == system}
        cells = [
            system,
            SYSTEMS[system].guarantee,
            shown(value, "whole_run_records_per_s"),
            f"{ratio(value, 'whole_run_records_per_s')} ×",
            shown(value, "records_per_s"),
            f"{ratio(value, 'records_per_s')} ×",
            shown(value, "cpu_us_per_record"),
            shown(value, "whole_run_s", " s"),
            shown(value, "first_commit_s", " s"),
            shown(value, "commit_interval_s", " s"),
            shown(value, "memory_mb"),
        ]
        lines.append(cells)
    return table(HEADS, lines)


def scenario_table(rows: Sequence[Row], order: Sequence[str] = ()) -> str:
    """One row per system and one column per metric of the scenario."""
    metrics = list(dict.fromkeys(row["metric"] for row in rows if row["value"] is not None))
    units = {row["metric"]: row["unit"] for row in rows}
    lines = []
    for system in order or systems(rows):
        value = {row["metric"]: row for row in rows if row["system"] == system}
        lines.append([system, *(shown(value, metric) for metric in metrics)])
    return table(["", *(f"{heading(metric)} ({units[metric]})" for metric in metrics)], lines)


def remarks(rows: Sequence[Row]) -> list[str]:
    """Notes on systems that could not run, and on how the results were measured."""
    cannot = [f"{row['system']}: {row['note']}." for row in rows if row["value"] is None]
    how = dict.fromkeys(f"`{row['command']}`, {_when(row['versions'])}" for row in rows)
    return [*cannot, f"Measured on {rows[0]['versions']['cores']} cores with {'; '.join(how)}."]


def _when(versions: Mapping[str, str]) -> str:
    return versions["date"] + (f", commit {versions['commit']}" if "commit" in versions else "")


def systems(rows: Sequence[Row]) -> list[str]:
    """The measured systems, in definition order."""
    measured = {row["system"] for row in rows if row["value"] is not None}
    return [system for system in SYSTEMS if system in measured]


def shown(value: dict[str, Row], metric: str, unit: str = "") -> str:
    """A metric formatted for display."""
    if metric not in value:
        return "–"
    number = value[metric]["value"]
    return (f"{number:,.0f}" if abs(number) >= 100 else f"{number:.3g}") + unit


def ratio(value: dict[str, Row], metric: str) -> str:
    """Our value divided by this system's."""
    found = value.get(metric, {}).get("ratio_ours_to_this")
    return "–" if found is None else f"{found:.2f}"


def heading(metric: str) -> str:
    """A metric's column heading: its entry in `HEADINGS`, or its name without the unit."""
    if metric in HEADINGS:
        return HEADINGS[metric]
    for unit in ("_per_s", "_per_hour", "_of_a_core", "_ms", "_s", "_mb", "_percent"):
        metric = metric.removesuffix(unit)
    return metric.replace("_", " ")


def table(heads: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    """A Markdown table."""
    rule = ["---", *("---:" for _ in heads[1:])]
    return "\n".join("| " + " | ".join(cells) + " |" for cells in (heads, rule, *lines))
