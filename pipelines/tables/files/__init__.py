"""The folders of Spark's file sink, and of a function's appends of files."""
