"""Says whose offset a line of the offset log is.

Version 1 of the log has a line for each source, in the order of the query's plan. In version 2 the order is arbitrary, and
each line begins with a key: the source's position in the plan, or its name if the query names its sources.
"""

import json
from collections.abc import Iterable, Mapping, Sequence

NOT_BEGUN = "-"


def label_of(line: str) -> str:
    """The key at the beginning of a line; empty in version 1."""
    label, colon, _ = line.partition(":")
    return label if colon and label.replace("_", "a").isalnum() else ""


def by_source(lines: Iterable[str]) -> dict[str, str]:
    """The lines by the key of their source, in their order."""
    return {label_of(line) or str(position): line for position, line in enumerate(lines)}


def in_plan_order(lines: Iterable[str]) -> list[str]:
    """The lines in the order of their sources' positions. Those of named sources keep theirs."""
    keyed = by_source(lines)
    return [keyed[key] for key in (sorted(keyed, key=int) if all(map(str.isdecimal, keyed)) else keyed)]


def source_keys(names: Sequence[str], lines: Sequence[str]) -> list[str]:
    """The key of each source of a query, given their `names` and the lines of one batch. An unnamed source has ""."""
    positions = [str(position) for position in range(len(names))]
    labels = set(map(label_of, lines))
    # A checkpoint that began without names goes on without them.
    is_positional = "" in labels or (labels == set(positions) and labels != set(names))
    return list(names) if all(names) and not is_positional else positions


def unread_line(key: str, *, has_label: bool) -> str:
    """The line of a source that has read nothing."""
    return f"{key}:{NOT_BEGUN}" if has_label else NOT_BEGUN


def with_offset(line: str, offset: Mapping[str, object]) -> str:
    """A source's line with another offset."""
    return line.partition("{")[0].removesuffix("-") + json.dumps(offset, separators=(",", ":"))
