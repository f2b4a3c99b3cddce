"""What all formats need to make an append of a `foreachBatch` function exactly once."""
