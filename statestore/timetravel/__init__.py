"""Point-in-time versions of a store: which ones are available, and how to build one."""
