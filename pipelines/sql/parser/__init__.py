"""Turns SQL text into statement and expression trees."""
