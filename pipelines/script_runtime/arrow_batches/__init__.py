"""Runs Arrow within the batches of a stateless query. Structured Streaming keeps its offsets, checkpoint and sink.

    hooks    lets Python see each batch's optimized plan, and take a batch from a file or Delta sink
    query    chooses for each batch what Arrow does
    failures leaves to Spark what has failed before
    source   gives the batch's records to Python workers, from our Kafka client or from Spark's
    files    has the workers write the batch's files, and commits them to the sink's own log
    workers  is the code that runs in those workers

Offsets and commits are stored only as Spark stores them, so any batch can be left to Spark, or repeated by it.
"""
