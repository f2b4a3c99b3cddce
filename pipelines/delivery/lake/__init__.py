"""Writes a script's Parquet and Delta sinks from Arrow. Only the commit goes through the JVM.

support      says which sinks this is for; all others keep Spark's writer
parquet      writes rows as the files that Spark would write
logs         commits those files to `_spark_metadata` or to a Delta log
uploads      moves files into the sink's folder from Spark's Python workers
sink         takes a batch of the engine through these steps
checkpoint   keeps Spark's checkpoint of a stateless query on the engine up to date
"""
