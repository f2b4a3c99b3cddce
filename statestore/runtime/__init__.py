"""Process-wide helpers: clock, logging, memory allocator and timeouts."""
