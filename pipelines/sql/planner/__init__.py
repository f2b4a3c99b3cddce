"""Turns statement trees into plans."""
