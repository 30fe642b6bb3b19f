"""`python -m allhands`."""

from allhands._unchanged import _command

if __name__ == "__main__":
    _command.main()
