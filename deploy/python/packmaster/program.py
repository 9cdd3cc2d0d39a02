"""Finds the program `packmaster`."""

from __future__ import annotations

import os
import shutil
import sysconfig
from pathlib import Path


def find_program() -> str:
    """The one in PACKMASTER_BIN, or else that of the wheel, or else the one in PATH."""
    if given := os.environ.get("PACKMASTER_BIN"):
        return os.path.abspath(given)
    # The second place is that of `pip install --target`.
    places = [sysconfig.get_path("scripts"), str(Path(__file__).parent.parent / "bin"), sysconfig.get_path("scripts", "posix_user")]
    found = shutil.which("packmaster", path=os.pathsep.join(places)) or shutil.which("packmaster")
    if found is None:
        raise FileNotFoundError(
            "the program packmaster is not installed, only its Python module: install the wheel that has both "
            "with `pip install --force-reinstall`, or name the program in PACKMASTER_BIN"
        )
    return found
