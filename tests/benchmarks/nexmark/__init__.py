"""Seven Nexmark queries on Rollforward and on Flink. The generator, our queries and the model are in `tests/support/nexmark`."""
