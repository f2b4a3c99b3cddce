"""The store server, which owns the tasks of pipelines, and its client."""

from statestore.runtime.aliases import forward_names

__getattr__ = forward_names(
    __name__,
    "statestore.server.service",
    ("StoreServer", "config_from_fields", "entry_batches", "main", "serve", "ENTRIES", "STATES"),
)
