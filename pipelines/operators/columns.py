"""The names of the hidden columns that programs and their operators share. `sql/names.py` reserves them."""

KEY, VALUE, TIME, EMIT, TASK = "__key", "__value", "__time", "__emit", "__task"
# Where a result goes, if the row chooses that itself.
TOPIC, PARTITION = "__topic", "__partition"
# Why a row is bad, and the text of its dead letter if that is known already.
ERROR, DEAD = "__error", "__dead"
# The source record.
SOURCE_PARTITION, OFFSET = "__source_partition", "__offset"
# Set only in a batch of release 0.1.0: the task that would write the row's dead letter.
DEAD_TASK = "__dead_task"
# The key of a source table's row.
ROW = "__row"
# Whether the filter accepted the row, where it drops none.
PASSED = "__passed"
# The headers of the record that caused the row; see `headers.py`.
HEADERS = "__headers"


def escaped_name(name: str) -> str:
    """The name of a script's result column on its way to a sink, where `DEAD` would make every row a dead letter."""
    return f"{name}_" if name == DEAD else name
