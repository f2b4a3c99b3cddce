"""Nexmark, an auction site as a streaming benchmark: its events, its queries in our SQL, and their results by pandas."""
