"""The metastore: pipeline definitions, stored as a command log in Kafka and materialized in a database (the
projection).

The log is the source of truth. A writer fences all other writers with a Kafka transaction, validates its statement
against all earlier commands, and logs it with the changes it makes. Readers apply those changes without validating them
again.
"""
