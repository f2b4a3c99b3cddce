"""The AVRO format.

It has its own `scanner`, because pyruhvro panics on decimals and bytes and reports no error per record.
"""
