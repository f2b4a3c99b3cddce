"""Requests to the agent and its answers, exchanged through database tables."""
