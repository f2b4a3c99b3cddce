"""Source topics and their archives: which offsets a batch takes, and how they are read."""
