"""The demo: runs real flight data through the whole system, injects faults, and compares every result with pandas."""
