"""The intervals that differ from a user's. Every setting of Rollforward has its default."""

# The guide to backfills has '5 * * * *'.
BACKFILL_CRON = "* * * * *"

# With Spark's default of 10 ms, the idle queries of a long journey take more CPU than its commands.
POLLING_DELAY = "250ms"
