"""Store checksums, and verification against the changelog and snapshots."""
