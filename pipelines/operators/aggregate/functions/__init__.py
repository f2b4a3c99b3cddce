"""The aggregate functions, one module per function or family. `aggregate/registry.py` lists them."""
