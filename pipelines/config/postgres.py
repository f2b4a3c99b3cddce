"""What every PostgreSQL session of Rollforward asks of the server."""

# By default the server notices after two hours that a client's machine is gone, and keeps the locks of its open
# transaction until then. With these settings it takes five seconds. A client that is only slow still answers the probes.
# A server that lacks a setting skips it.
DROP_SILENT_CLIENT = """SELECT set_config(name, value, false)
FROM (VALUES ('tcp_keepalives_idle', '2'), ('tcp_keepalives_interval', '1'), ('tcp_keepalives_count', '3'),
    ('tcp_user_timeout', '5000')) AS wanted (name, value)
WHERE current_setting(name, true) IS NOT NULL"""

# The kernel of a paused client answers those probes, and so does a pooler. So a sink's transaction, which never waits for
# anything but the server, also ends when it is idle. This is shorter than its successor's wait for a lock.
END_IDLE_TRANSACTION = """SELECT set_config('idle_in_transaction_session_timeout', '20s', true)
WHERE current_setting('idle_in_transaction_session_timeout', true) IS NOT NULL"""

# A libpq setting. After a failover, the address or the first of several hosts may be that of a standby.
PRIMARY_ONLY = {"target_session_attrs": "read-write"}
