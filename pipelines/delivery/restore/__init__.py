"""Takes a query's sink back to a restore point.

marks    what a sink holds at a point, and the choice of the code that restores it
delta    Delta tables
files    Spark's file sink
plan     what a rewind does to each kind of sink, in words
"""
