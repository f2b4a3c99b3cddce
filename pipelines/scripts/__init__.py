"""The PySpark front end: runs a Structured Streaming script in the driver and takes over its queries."""
