"""Lists the package's public names. `python doctests.py NAME…` runs their docstring examples."""

import contextlib
import doctest
import inspect
import sys
import tempfile

import allhands


def public_names():
    """Maps names such as "Parallel" and "Parallel.reduce" to their objects."""
    found = {}
    for name in [*allhands.__all__, "joblib"]:
        found[name] = value = getattr(allhands, name)
        if inspect.isclass(value):
            for member, method in vars(value).items():
                is_public = not member.startswith("_") or member == "__call__"
                if is_public and (inspect.isfunction(method) or isinstance(method, property)):
                    found[f"{name}.{member}"] = method
    return found


def run(name, docstring):
    """Returns the number of failed examples. Each docstring gets its own globals and directory."""
    test = doctest.DocTestParser().get_doctest(docstring, {"__name__": "__main__"}, name, name, 0)
    with contextlib.chdir(tempfile.mkdtemp(dir=".")):
        return doctest.DocTestRunner().run(test).failed


if __name__ == "__main__":
    objects = public_names()
    failed = sum(run(name, objects[name].__doc__) for name in sys.argv[1:])
    sys.exit(1 if failed else 0)
