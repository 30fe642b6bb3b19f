"""Sends calls to the cluster, singly or in batches, and reads their outcomes."""
