"""Recognizes the calls with which a script would change a table, so that a deploy or a comparison can skip them."""
