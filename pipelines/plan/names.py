"""The names of the system columns that plans refer to."""

ROWTIME = "ROWTIME"
WINDOW_BOUNDS = ("WINDOWSTART", "WINDOWEND")
