"""A task's directory and database on local disk."""
