"""Takes, lists, restores and garbage-collects snapshots of committed stores in object storage."""
