"""The guarantees of a write, as they are stored. The metastore reads them, so this module loads no Spark."""

from dataclasses import dataclass

# A replay repeats the write, with the same result.
IDEMPOTENT = "idempotent"
AT_LEAST_ONCE = "at-least-once"
EXACTLY_ONCE = "exactly-once"
# For `foreachBatch`: each write in the function has its own guarantee.
PER_WRITE = "per-write"
NOT_DURABLE = "not-durable"


@dataclass(frozen=True)
class Guarantee:
    """A sink's delivery guarantee and the reason for it. `level` is one of this module's constants.

    only_creates: the write fails if its target exists, so it never appends.
    """

    level: str
    reason: str
    only_creates: bool = False


OTHER_BRANCH = Guarantee(AT_LEAST_ONCE, "a replay looks for its commit only on the table's main branch")
OWN_TRANSACTION = Guarantee(EXACTLY_ONCE, "the script sets txnAppId and txnVersion itself")
