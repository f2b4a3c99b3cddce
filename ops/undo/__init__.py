"""Undoing a deploy. A revert deploys scripts, so these actions rank above those in `ops.actions`."""
