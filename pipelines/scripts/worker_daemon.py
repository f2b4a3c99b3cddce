"""Spark's Python daemon for scripts: like `pipelines.engine.worker_daemon`, but safe for users' code.

Arrow can find pandas, which pandas UDFs need, and garbage is collected, since users' code may make cycles.
"""

from __future__ import annotations

import gc

import pandas  # noqa: F401

import pipelines.delivery.rows
import pipelines.scripts.catalyst  # noqa: F401
from pipelines.engine import jit_warmup, worker_daemon

if __name__ == "__main__":
    jit_warmup.ready()
    gc.collect()
    gc.freeze()
    worker_daemon.serve()
