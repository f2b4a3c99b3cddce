"""Writes the files of a Parquet or Delta sink from Arrow. Only the commit goes through the JVM.

support   says which sinks this is for; all others keep Spark's writer
parquet   writes rows as the files that Spark would write
uploads   moves files into the sink's folder from Spark's Python workers
"""
