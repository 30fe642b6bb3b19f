"""Python's part of `allhands run`. `cli/src/run/` starts these two functions."""

import json
import os
import sys
from collections.abc import Iterator

from allhands import _native
from allhands._errors import ClusterError
from allhands._shipping import _environment, _launcher, _workspace
from allhands._shipping._sources import SECRET_MODULE_PATTERN, is_installed
from allhands._unchanged import _command

#: The interpreter's options that take the next argument as their value.
_OPTIONS_WITH_VALUE = "-W", "-X", "--check-hash-based-pycs"


def describe() -> None:
    """On the user's machine, print what a worker needs to run Python with our arguments."""
    arguments = sys.argv[1:]
    at, name = _find_script(arguments)
    script = os.path.abspath(arguments[at]) if at is not None else ""
    if script and not os.path.exists(script):
        sys.exit(f"there is no script {script}")
    metadata = _launcher.metadata(script) if script else ""
    is_portable = _launcher.is_portable(metadata)
    try:
        start_script, _ = _launcher.script(metadata, is_portable, "_driver", "print_variables")
    except ClusterError as error:
        sys.exit(str(error))
    roots, surroundings = (None, _native.Surroundings()) if is_portable else _environment.describe()
    if metadata:
        surroundings |= _launcher.TIME_TO_INSTALL
    first = os.path.dirname(os.path.realpath(script)) if script else os.getcwd()
    directories = [first, *filter(None, os.environ.get("PYTHONPATH", "").split(":"))]
    code = [path for one in directories for path in _modules_in(os.path.abspath(one))]
    code += [script] if script else []
    # The current folder is an output, which would hide the editable packages in it.
    code += [one for one in (roots[-1] if roots else []) if one.startswith(f"{os.getcwd()}/")]
    is_in_environment = script and os.path.dirname(script) == os.path.dirname(sys.executable)
    description = {
        "name": name,
        "script_argument": at,
        "code": [] if is_in_environment else sorted(set(code)),
        "start_script": start_script,
        "is_portable": is_portable,
        "variables": surroundings.encode(),
        "roots": roots,
    }
    print(f"\n{json.dumps(description)}")


def _find_script(arguments: list[str]) -> tuple[int | None, str]:
    """Return the place of the script among Python's arguments, if any, and the program's name."""
    remaining = enumerate(arguments)
    for at, word in remaining:
        if not word.startswith("-"):
            return at, os.path.basename(word)
        # Options without a value may precede one that has one, as in `-um pytest`.
        option = "-" + word[1:].lstrip("bBdEiIOPqRsSuvx")
        if option.startswith("-c"):
            return None, "python"
        if option.startswith("-m"):
            at, module = (at, option[2:]) if option[2:] else next(remaining, (at, "python"))
            if module != "allhands":
                return None, module
            # Its options are followed by a program, which is named as for Python.
            for _ in range(_command.count_options(arguments[at + 1 :])):
                next(remaining, None)
        if option in _OPTIONS_WITH_VALUE:
            next(remaining, None)
    sys.exit("Python would read its program from the standard input: name a script, -m or -c")


def _modules_in(directory: str) -> Iterator[str]:
    """The modules and packages that can be imported from `directory`, without credentials."""
    if is_installed(f"{directory}/") or not os.path.isdir(directory):
        return
    for entry in os.scandir(directory):
        stem = entry.name.partition(".")[0]
        is_code = entry.name.endswith((".py", ".so")) or os.path.isfile(f"{entry.path}/__init__.py")
        if is_code and stem.isidentifier() and not SECRET_MODULE_PATTERN.search(stem):
            yield entry.path


def print_variables(loader: list[str]) -> None:
    """On a worker, print the variables with which a task would start Python."""
    _workspace.activate(loader)
    _workspace.enter()

    copy = _environment.describe_copy(_workspace.PYTHON_ROOT) if _workspace.IS_COPY else None
    os.environ.update(_native.encode_run_context(sys.executable, copy))
    observed = os.path.join(os.path.dirname(__file__), "_observed")
    os.environ["PYTHONPATH"] = ":".join(filter(None, [observed, os.environ.get("PYTHONPATH")]))
    sys.stdout.buffer.write(b"".join(b"\0%s=%s" % item for item in os.environb.items()))
