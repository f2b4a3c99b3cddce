"""Object storage: one interface, implemented for a local directory and for S3."""
