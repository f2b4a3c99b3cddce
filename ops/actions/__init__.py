"""Operations on deployed pipelines that the command line, Dagster and the agent share."""
