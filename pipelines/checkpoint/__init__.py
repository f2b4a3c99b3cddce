"""Spark's checkpoint of a streaming query. Only this package knows the layout of its logs.

entries     the lines of the offset log and the commit log. It loads no Spark
files       reads a checkpoint
position    how far Spark has got
copy        copies one for a comparison
state       the layout of its state, whose files `state_folder` reaches
state_copy  copies that state to the snapshot storage and back
move_back   takes one back for a rewind, or rebuilds it
mirror      keeps one up to date for a query on the engine
export      writes one with a query's state
"""
