"""The pipelines that a history can run, each with its input and a model of its results."""
