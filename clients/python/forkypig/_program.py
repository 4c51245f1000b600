"""Finds the program `fpagent`, which reads projects, applies changes to this computer, and starts stacks."""

import os
import shutil
from contextlib import suppress
from functools import cache
from importlib import metadata

from ._results import Error


def find() -> str:
    if program := os.environ.get("FPAGENT") or _of_wheel() or shutil.which("fpagent"):
        return program
    raise Error(
        "this needs the program fpagent, which a package from source lacks: install the release's wheel for your "
        "system, put fpagent on the PATH, or set FPAGENT"
    )


@cache
def _of_wheel() -> str | None:
    """It is among the environment's scripts, which need not be on the PATH."""
    with suppress(metadata.PackageNotFoundError):
        for file in metadata.files("forkypig") or []:
            if file.name == "fpagent":
                return os.path.normpath(file.locate())
    return None
