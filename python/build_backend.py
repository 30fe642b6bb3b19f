"""What `pip install` builds with. maturin's own backend would leave out the command."""

import os
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from shutil import move

# With this hook, pip resolves dependencies before the long build.
from maturin import prepare_metadata_for_build_wheel as prepare_metadata_for_build_wheel

if sys.platform != "linux":
    sys.exit(
        "allhands runs only on 64-bit Linux: on macOS or Windows, work in its dev container "
        "(.devcontainer), or in WSL 2"
    )

if sysconfig.get_config_var("Py_GIL_DISABLED"):
    sys.exit(
        "allhands cannot be built for a free-threaded Python, since it relies on the GIL: "
        "use an ordinary build, such as python3.14 in place of python3.14t"
    )

os.environ["MATURIN_NO_MISSING_BUILD_BACKEND_WARNING"] = "1"


def build_wheel(wheel_directory, config_settings=None, metadata_directory=None):
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run([Path(__file__).with_name("wheel"), "--for-pip", directory], check=True)
        (wheel,) = Path(directory).iterdir()
        move(wheel, Path(wheel_directory, wheel.name))
        return wheel.name


class UnsupportedOperation(Exception):
    """PEP 517's name for a hook that does not apply."""


def build_sdist(sdist_directory, config_settings=None):
    raise UnsupportedOperation("allhands builds only in its whole repository: build a wheel there")
