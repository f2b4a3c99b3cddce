"""Rewinds a query without state that runs on Spark's own checkpoint.

points       what its restore points hold, and where they are stored
history      the points of a query whose checkpoint has begun anew, as one list
checkpoint   reads the checkpoint, and adds the batches that take it back or rebuild it
delta_input  checks that a Delta source can be read again
in_script    the steps that need the script's Spark session
restore      checks and performs the rewind
"""
