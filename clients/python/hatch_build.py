"""Generates forkypig/v1 from the API's .proto files whenever the package is built, so it cannot be out of date.

A release's wheel also has the program FORKYPIG_WHEEL_PROGRAM, for the platform FORKYPIG_WHEEL_PLATFORM.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Generate(BuildHookInterface[Any]):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if program := os.environ.get("FORKYPIG_WHEEL_PROGRAM"):
            build_data["shared_scripts"][program] = "fpagent"
            build_data["tag"] = f"py3-none-{os.environ['FORKYPIG_WHEEL_PLATFORM']}"

        sources, generated = Path(self.root, "../../proto/proto").resolve(), Path(self.root, "forkypig/v1")
        if not sources.exists() and generated.exists():
            return  # A source distribution contains the generated code.
        shutil.rmtree(generated, ignore_errors=True)
        outputs = [f"--{kind}_out={self.root}" for kind in ("python", "pyi", "grpclib_python")]
        files = sources.glob("forkypig/v1/*.proto")
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"-I{sources}", *outputs, *files], check=True)
        shutil.copy(sources.parent / "replace-file.sh", generated)
        (generated / "__init__.py").touch()
