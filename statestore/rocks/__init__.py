"""The RocksDB layer. No other package imports rocksdict.

database.py   one open database: column families ("spaces"), reads and atomic writes
scan.py       range scans, which may run concurrently with writes
view.py       point-in-time views of column families
files.py      a consistency check of a database's files before RocksDB opens them
"""
