"""Alembic's entry point: runs the migrations on the connection that was passed to `upgrade`."""

from alembic import context

context.configure(connection=context.config.attributes["connection"])
context.run_migrations()
