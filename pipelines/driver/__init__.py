"""The driver process: it owns a pipeline's queries, plans their batches and commits them."""

from statestore.runtime.aliases import forward_names

__getattr__ = forward_names(__name__, "pipelines.driver_process", ("EXIT_FAILED", "main", "run"))
