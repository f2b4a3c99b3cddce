"""Object storage: one interface, implemented for a local directory, S3, Google Cloud Storage and Azure."""
