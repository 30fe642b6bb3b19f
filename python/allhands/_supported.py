"""Refuses a Python that would crash in our extension module, before that is loaded."""

import sys

if "t" in sys.abiflags:
    raise ImportError(
        "allhands cannot run on a free-threaded Python, since it relies on the GIL: "
        "use an ordinary build, such as python3.14 in place of python3.14t"
    )
