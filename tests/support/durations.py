"""How many seconds each test file took in a run of CI. `--store-durations` measures them again."""

import json
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).parents[2]
FILE = ROOT / "tests" / "durations.json"


def measured(reports):
    """The seconds of these reports of pytest, by their file's path in the repository."""
    seconds = Counter()
    for report in reports:
        seconds[report.fspath] += report.duration
    return seconds


def stored(file=FILE):
    return json.loads(file.read_text())


def store(seconds, file=FILE):
    """Replace these files' durations, and forget those of files that no longer exist."""
    known = stored(file) | {name: round(total) for name, total in seconds.items()}
    kept = {name: total for name, total in sorted(known.items()) if total and (ROOT / name).exists()}
    file.write_text(json.dumps(kept, indent=0) + "\n")
