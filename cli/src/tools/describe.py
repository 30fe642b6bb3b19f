"""Prints the files of the Python that runs this. It may be any Python 3, and may lack allhands."""

import sys

# The current folder may have a module with the name of a standard one.
sys.path = [entry for entry in sys.path if entry]

import json
import os
import site


def existing(paths):
    return [path for path in dict.fromkeys(paths) if os.path.exists(path)]


def importable_in(directory):
    """An editable install may point at a whole repository, of which only the code is wanted."""
    for name in sorted(os.listdir(directory)):
        path = os.path.join(directory, name)
        is_package = os.path.isfile(f"{path}/__init__.py") or (
            directory.endswith("/src") and os.path.isdir(path)
        )
        stem = name.partition(".")[0]
        is_secret = stem in ("credentials", "secrets", "local_settings")
        if stem.isidentifier() and not is_secret and (is_package or name.endswith((".py", ".so"))):
            yield path


library = existing([os.path.dirname(os.__file__), *(p for p in sys.path if p.endswith("dynload"))])
others = [entry for entry in existing(sys.path) if entry not in library]
packages = [entry for entry in others if "-packages" in entry or os.path.isfile(entry)]
editable = [path for entry in others if entry not in packages for path in importable_in(entry)]
for name, module in list(sys.modules.items()):
    if name.startswith("__editable__"):
        # setuptools lists a single-file module without its suffix.
        editable += [p + end for p in getattr(module, "MAPPING", {}).values() for end in ("", ".py")]

# What else lies in the system's prefixes is not Python's.
prefixes = [p for p in existing([sys.prefix, sys.base_prefix]) if p not in ("/usr", "/usr/local")]
installed = [sys.executable, getattr(sys, "_base_executable", ""), f"{sys.prefix}/pyvenv.cfg"]
if sys.prefix in prefixes:
    installed += [f"{sys.prefix}/{name}" for name in ("bin", "libexec")]
if sys.prefix != sys.base_prefix:
    packages += [f"{sys.prefix}/{name}" for name in ("etc", "lib", "lib64", "share")]

description = {
    "prefixes": prefixes,
    "user_base": site.USER_BASE if site.USER_SITE in packages else None,
    "installed": existing(installed),
    "library": library,
    "packages": existing(packages),
    "editable": existing(editable),
}
print(f"\n{json.dumps(description)}")
