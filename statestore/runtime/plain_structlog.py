"""Import this before structlog in a process that logs JSON, so that structlog does not load Rich.

Rich only colours tracebacks on a console, and takes most of structlog's import time. It can still be imported later.
"""

import sys
from importlib import import_module

if "rich" not in sys.modules:
    sys.modules["rich"] = None  # type: ignore[assignment]
    try:
        import_module("structlog")
    finally:
        del sys.modules["rich"]
