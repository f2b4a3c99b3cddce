"""The checksum of a store's entries, which every commit records."""
