"""Whether a query can read its input again from a past position. A rewind, `recover --at` and a clone all ask that.

query            the offsets at which a query on the engine resumes, and whether its topics still have the records
topic            one topic's records, retention and compaction; `size_retention` estimates their bytes
start            when the replay begins
ends             where the replay's triggers end
"""
