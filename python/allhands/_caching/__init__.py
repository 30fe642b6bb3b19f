"""Decides which calls are the same, and finds and stores their results."""
