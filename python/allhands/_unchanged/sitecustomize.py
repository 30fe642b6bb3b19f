"""Python runs this before the program, because `_command.py` has put this folder on its path.

So Python itself runs the program, with its usual arguments, tracebacks and exit status.
"""

import json
import os
import sys


def _begin() -> None:
    own_path, options = json.loads(os.environ.pop("ALLHANDS_PYTHON_POOLS"))
    folder = os.path.dirname(__file__)
    sys.path.remove(folder)
    sys.path_importer_cache.pop(folder, None)
    if own_path is None:
        del os.environ["PYTHONPATH"]
    else:
        os.environ["PYTHONPATH"] = own_path
    _run_own_sitecustomize()

    from allhands._unchanged import _throughout

    _throughout.begin(options)


def _run_own_sitecustomize() -> None:
    """Run the module that this one hides, and report its failure as Python does."""
    this = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except Exception as error:
        if not (isinstance(error, ImportError) and error.name == __name__):
            print(f"Error in sitecustomize: {error!r}", file=sys.stderr)
        sys.modules[__name__] = this


if __name__ == "sitecustomize":
    try:
        _begin()
    except Exception as failure:
        # Python would go on, and run the program without allhands.
        print(f"allhands cannot take over the program's pools: {failure!r}", file=sys.stderr)
        os._exit(1)
