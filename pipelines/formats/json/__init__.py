"""The JSON format.

Arrow's JSON reader is not used. It matches names in one case only, fails a whole block for one record, and can crash on a
decimal with a large exponent. With the scans that guard against these, it took several times as long as `scanner`.
"""
