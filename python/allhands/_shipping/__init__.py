"""Brings the program's modules, packages and interpreter to the workers."""
