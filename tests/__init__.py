"""The test suites. Child processes import helpers from here, and the product keeps the working directory off their path."""

import os
from pathlib import Path

ROOT = Path(__file__).parents[1]

for _folder in (ROOT / "client", ROOT):
    if str(_folder) not in (_path := os.environ.get("PYTHONPATH", "")).split(os.pathsep):
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(_folder), _path]))
