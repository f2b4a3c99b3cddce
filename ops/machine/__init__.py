"""What this machine provides: effective settings, Java, Spark sessions and warm caches."""
