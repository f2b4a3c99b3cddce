"""The intervals that are shorter than a user's. Every setting has its default."""

# The guide to backfills has '5 * * * *'.
BACKFILL_CRON = "* * * * *"
