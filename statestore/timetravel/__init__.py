"""Past versions of a store: which can be reached, and how one is built."""
