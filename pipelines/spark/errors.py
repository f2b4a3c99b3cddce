"""The exceptions of calls to Spark. They are not wrapped, because users' code catches Spark's own classes."""

from py4j.protocol import Py4JError, Py4JJavaError
from pyspark.errors import PySparkException

# An exception in the JVM for which PySpark has no class.
JavaError = Py4JJavaError
# Spark has rejected a call, or a job has failed.
SPARK_ERRORS = (PySparkException, JavaError)
# Also a missing method, or a lost connection to the JVM.
CALL_ERRORS = (PySparkException, Py4JError)


def java_stack(error: BaseException) -> str:
    """The JVM's message and stack trace for an error that PySpark has converted; empty for any other."""
    return getattr(error, "_stackTrace", None) or ""
