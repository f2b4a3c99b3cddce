"""Rewinds a query that runs on Spark's own checkpoint.

points       what its restore points hold, and where they are stored
history      the points of a query whose checkpoint has begun anew, as one list
locations    the URLs that a point records
state        opens a point's state, and checks that the code can read it
in_script    the steps that need the script's Spark session
rewind       checks and performs the rewind
"""
