"""Settings, the home directory, and the names of topics and folders."""
