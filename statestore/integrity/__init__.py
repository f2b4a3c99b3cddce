"""Verifies a store against its checksum, its changelog and its snapshots."""
