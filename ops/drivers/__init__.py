"""Starts, stops and observes driver processes, on this machine or through the agent."""
