"""Records where each Python process loads the product's packages from.

The upgrade tests put this folder on PYTHONPATH, so every child runs it at start-up, Spark's Python daemon included.
"""

import os
import sys
from importlib.machinery import PathFinder


class ImportTrace:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name in ("infra", "ops", "pipelines", "statestore"):
            spec = PathFinder.find_spec(name)
            program = sys.orig_argv[2] if sys.orig_argv[1] == "-m" else os.path.basename(sys.orig_argv[1])
            with open(os.environ["UPGRADE_IMPORT_TRACE"], "a") as trace:
                trace.write(f"{program}\t{spec.origin if spec else 'not on PYTHONPATH'}\n")


sys.meta_path.insert(0, ImportTrace)
