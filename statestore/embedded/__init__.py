"""The commit coordinator behind `StreamTask`, for programs with their own consumer loop."""
