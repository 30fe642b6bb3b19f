"""The life of a process that runs tasks: its start, what it loads and reports, and its end."""
