"""The parts of `test_loss.py`. It copies this package to the directory of each program."""
