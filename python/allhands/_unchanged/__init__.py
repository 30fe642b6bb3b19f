"""Moves the pools of a program that does not mention allhands to the cluster."""
