"""Turns calls and results into bytes, with their arrays and the script's globals, and back."""
