"""Programs and files in the VM of a trial or in one of its services, with the defaults that Docker would give them."""

import asyncio
import io
import json
import math
import posixpath
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import IO

from . import _streams
from ._api import Api, call
from ._results import BuildError, ClusterError, CommandError, Error, Output, Result
from .v1 import guest_pb2, vm_pb2

SERVICES = "/usr/local/bin/fpservice"
"""The script in a guest with a Compose project."""
BUSYBOX = "/dev/.forkypig/busybox"
STEP = "FORKYPIG_STEP"
"""This variable describes a command in its VM's history. If it is empty, the command is not a step."""
NO_STEP = {STEP: ""}
"""The environment of a program that only reads, and so gets no checkpoint."""

_MAX_COMMAND = 48 << 10
"""Bytes of arguments and variables that fit into a request."""
_MAX_OUTPUT = 100 << 20


class SandboxEnded(RuntimeError):
    """The guest has shut itself down, or its entry point has ended. That is the task's doing."""


@contextmanager
def cluster_faults() -> Iterator[None]:
    """Frameworks report the type of an exception, so a failed call gets one that names the cluster."""
    try:
        yield
    except (BuildError, ClusterError):
        raise
    except Error as error:
        raise ClusterError(f"Forky Pig has failed, not the task: {error}", error.reason) from error


@dataclass(frozen=True)
class Sandbox:
    api: Api
    vm_id: str
    service: str
    """Empty in a VM without Docker."""
    user: str
    folder: str

    async def run(
        self, argv: Sequence[str], *, stdin: bytes = b"", env: Mapping[str, str] | None = None, cwd: str = "",
        user: str = "", timeout: float | None = None, max_output: int = _MAX_OUTPUT,
    ) -> Result:
        """Runs a program, and keeps the end of its output. The result has no exit code only after a timeout."""
        variables = [f"{name}={value}" for name, value in (env or {}).items()]
        user = user or self.user
        folder = self.path(cwd)
        step = f"{STEP}={(env or {}).get(STEP, shlex.join(argv)):.1000}"
        if self.service:
            argv = [SERVICES, "execute", self.service, user, folder, *variables, "--", *argv]
            variables, user, folder = [step], "", "/"

        if sum(len(word.encode()) + 8 for word in [*argv, *variables]) > _MAX_COMMAND:
            exports = "".join(f"export {shlex.quote(variable)}\n" for variable in variables)
            script = f"{exports}exec {shlex.join(argv)}".encode()
            read_script = f"{BUSYBOX} dd bs={len(script)} count=1 iflag=fullblock 2>/dev/null"
            argv, variables, stdin = ["/bin/sh", "-c", f'eval "$({read_script})"'], [], script + stdin

        start = guest_pb2.ExecStart(
            argv=[word.encode() for word in argv], env=[variable.encode() for variable in variables], user=user,
            cwd=folder.encode(), timeout_ms=math.ceil((timeout or 0) * 1000),
        )
        result = await self._run(start, io.BytesIO(stdin), max_output=max_output)
        if result.exit_code is None and result.error != _streams.TIMED_OUT:
            code = 126 if "Permission denied" in result.error else 127
            return replace(result, exit_code=code, stderr=Output(result.error.encode()))
        return result

    def path(self, path: str) -> str:
        return posixpath.join(self.folder, path) if path else self.folder

    def own_script(self, script: str, *arguments: str) -> list[str]:
        """Returns the command for a script of ours, which neither the task's PATH nor its language must affect."""
        shell = ["/bin/sh"] if self.service else [BUSYBOX, "sh"]
        return [*shell, "-c", f"export LC_ALL=C PATH=/usr/sbin:/usr/bin:/sbin:/bin; {script}", "sh", *arguments]

    async def unpack(self, archive: IO[bytes]) -> None:
        """Unpacks a tar archive at the root, as the user root."""
        if self.service:
            await self.tool([SERVICES, "put", self.service, "-", "/"], stdin=archive)
        else:
            await self.tool([BUSYBOX, "tar", "x", "-C", "/"], stdin=archive)

    async def pack(self, path: str, archive: IO[bytes]) -> None:
        """Writes a tar archive of a file, or of the content of FOLDER/. It may be hostile."""
        path = self.path(path)
        folder, name = posixpath.split(path)
        if self.service:
            await self.tool([SERVICES, "get", self.service, path, "-"], stdout=archive, is_step=False)
        else:
            tar = [BUSYBOX, "tar", "c"] + ([] if name == "." else ["-h"])
            await self.tool([*tar, "-C", folder, f"./{name}"], stdout=archive, is_step=False)
        archive.seek(0)

    async def tool(
        self, argv: list[str], stdin: IO[bytes] | None = None, stdout: IO[bytes] | None = None, is_step: bool = True,
    ) -> str:
        """Runs a program in the VM itself, as root. Raises OSError if it fails."""
        env = [] if is_step else [f"{STEP}=".encode()]
        start = guest_pb2.ExecStart(argv=[word.encode() for word in argv], env=env, cwd=b"/")
        result = await self._run(start, stdin or io.BytesIO(), stdout=stdout, max_output=_MAX_OUTPUT)
        if result.exit_code != 0:
            raise OSError(str(CommandError(result)))
        return result.stdout.text

    async def _run(
        self, start: guest_pb2.ExecStart, stdin: IO[bytes], *, stdout: IO[bytes] | None = None, max_output: int,
    ) -> Result:
        start.vm = self.vm_id
        start.input = True
        with cluster_faults():
            try:
                return await _streams.run(self.api, start, stdin, stdout=stdout, max_output=max_output)
            except Error as error:
                if await self._has_ended():
                    raise SandboxEnded("the sandbox has shut down, or its entry point has ended") from error
                raise

    async def _has_ended(self) -> bool:
        # The connection to a guest breaks a moment before its end is known.
        await asyncio.sleep(2)
        vm = await call(self.api.vms.GetVm, vm_pb2.GetVmRequest(vm=self.vm_id))
        return vm.state == vm_pb2.VM_STATE_STOPPED


async def find(api: Api, vm_id: str, has_services: bool) -> dict[str, Sandbox]:
    """Returns a sandbox for each service, or else one with an empty name."""
    vm = Sandbox(api, vm_id, "", "", "/")
    if not has_services:
        config = json.loads(await vm.tool([BUSYBOX, "cat", "/etc/forkypig/container.json"], is_step=False))
        return {"": replace(vm, user=config["User"], folder=config["WorkingDir"] or "/")}

    lines = [line.split(" ", 1) for line in (await vm.tool([SERVICES, "folders"], is_step=False)).splitlines()]
    return {service: replace(vm, service=service, folder=folder or "/") for service, folder in lines}
