"""The exceptions with which a job's code says whether a record is at fault. Spark treats them like any other."""


class BadRecord(Exception):
    """The record that the code is processing is invalid. Rollforward's engine sends it to the dead-letter topic.

    Raise it, or a subclass, in a UDF, a stateful processor or a Python function of SQL::

        if amount < 0:
            raise BadRecord(f"negative amount: {amount}")
    """

    # The engine recognizes both classes by their public names.
    __module__ = "rollforward"


class RetryLater(Exception):
    """The record is valid, but cannot be processed now. Rollforward retries the batch, and makes no dead letter.

    Raise it, or a subclass, when something that the code needs is missing::

        if currency not in rates:
            raise RetryLater(f"no rate for {currency} yet")
    """

    __module__ = "rollforward"
