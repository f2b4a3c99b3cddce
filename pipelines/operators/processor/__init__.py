"""Runs the stateful Python code of scripts: `transformWithState`, its pandas form, and `applyInPandasWithState`."""
