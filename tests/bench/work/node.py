"""A cluster of one agent, used through its command line, and what it takes of the host."""

import json
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

MIB = 1 << 20
LIMIT = 1800
"""Seconds that one command may take."""
NO_READY_FORKS = ("--ready-forks", "0")
"""Options of an agent whose every fork maps its memory."""


def timed(work: Callable[..., object], *arguments: object) -> float:
    """Returns the seconds that a call takes."""
    begun = time.monotonic()
    work(*arguments)
    return time.monotonic() - begun


def image_settings(image: Path) -> dict[str, str]:
    return dict(re.findall(r'(\w+)="(.*)"', (image / "image.env").read_text()))


def import_command(image: Path) -> list[str]:
    """Returns the arguments of `fpagent` that import a folder of deploy/build-image.sh."""
    settings = image_settings(image)
    files = (f"--kernel={image}/vmlinuz", f"--initrd={image}/initrd", f"--disk={image}/disk.qcow2")
    lines = (f"--cmdline={settings['CMDLINE']}", f"--ready-line={settings['READY_LINE']}")
    return ["image", "import", image.name, *files, *lines, "--boot-timeout=10m"]


class Node:
    """An agent with the data directory `data`."""

    def __init__(self, program: Path, data: Path, logs: Path) -> None:
        self.program = program
        self.logs = logs
        self.data = data
        self.pid = 0
        self.socket = data.parent / "agent.sock"

    def call(self, *arguments: str) -> str:
        """Runs a command of `fpagent`, and returns its output."""
        command = [str(self.program), "--addr", f"unix://{self.socket}", "--timeout", f"{LIMIT}s", *arguments]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise RuntimeError(f"fpagent {' '.join(arguments)}: {done.stdout}{done.stderr}")
        return done.stdout

    def json(self, *arguments: str) -> dict[str, Any]:
        """Runs a command of `fpagent`, and returns its result."""
        result: dict[str, Any] = json.loads(self.call(*arguments, "-o", "json"))
        return result

    def shell(self, vm: str, script: str) -> str:
        """Runs a script in a guest."""
        return self.call("exec", vm, "--", "sh", "-ec", script)

    def ask(self, vm: str) -> None:
        """Waits until a guest has answered a command."""
        self.call("exec", vm, "--", "true")

    def boot(self, name: str, image: Path, memory: str, words: str = "", options: Sequence[str] = ()) -> float:
        """Boots a VM from the image in a folder, and returns the seconds without the import.

        `words` are for the kernel, and `options` for `vm create`.
        """
        if all(known["name"] != image.name for known in self.json("image", "ls")["items"]):
            self.call(*import_command(image))
        machine = ("--image", image.name, "--memory", memory, f"--cmdline={words}")
        seconds = timed(self.call, "vm", "create", name, *machine, *options, "--wait")

        deadline = time.monotonic() + LIMIT
        while "fp.fill" in words and "fp.fill done" not in self.call("logs", name):
            if time.monotonic() > deadline:
                raise TimeoutError(f"{name} did not fill its memory")
            time.sleep(0.2)
        return seconds

    def snapshot(self, vm: str, name: str) -> None:
        """Creates a snapshot, and waits until it is on disk."""
        self.call("snapshot", "create", vm, name, "--replicas", "1", "--wait")

    def remove_vms(self) -> None:
        """Deletes all VMs."""
        if vms := [vm["id"] for vm in self.json("vm", "ls")["items"]]:
            self.call("vm", "rm", "--force", *vms)

    def disk(self) -> float:
        """Returns the MiB that the data directory takes."""
        used = subprocess.run(["du", "-skx", self.data], capture_output=True, text=True, check=False).stdout
        return int(used.split()[0]) / 1024

    def private_memory(self, vm: str) -> float:
        """Returns the MiB that only this VM's process has."""
        pid = self.json("vm", "show", vm)["pid"]
        return kibibytes(Path(f"/proc/{pid}/smaps_rollup"), "Pss_Anon") / 1024

    def memory(self) -> float:
        """Returns the MiB that all VMs take: their private memory, each mapped page once, and shared memory."""
        total = kibibytes(Path("/proc/meminfo"), "Shmem")
        for vm in self.json("vm", "ls")["items"]:
            total += kibibytes(Path(f"/proc/{vm['pid']}/smaps_rollup"), "Pss_Anon|Pss_File")
        return total / 1024


def kibibytes(path: Path, names: str) -> int:
    """Adds up some lines of a file in `/proc`."""
    return sum(int(size) for size in re.findall(rf"^(?:{names}):\s+(\d+) kB", path.read_text(), re.MULTILINE))


@contextmanager
def running(
    program: Path, folder: Path, port: int = 7881, options: Sequence[str] = NO_READY_FORKS,
) -> Iterator[Node]:
    """Runs an agent with these `options` that logs to `folder`."""
    # /tmp may be in memory. Guests run as other users, and must be able to reach their files.
    with tempfile.TemporaryDirectory(prefix="fpb.", dir="/var/tmp") as home:
        os.chmod(home, 0o711)
        node = Node(program, Path(home) / "data", folder)
        where = ["--data-dir", str(node.data)]
        create = [str(program), "init", *where, "--name", "bench", "--listen", f"127.0.0.1:{port}"]
        subprocess.run(create, check=True, capture_output=True)
        command = [str(program), "run", *where, "--socket", str(node.socket), *options]
        with (
            (folder / "work.log").open("a") as log,
            subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True) as agent,
        ):
            node.pid = agent.pid
            try:
                while agent.poll() is None and not node.socket.exists():
                    time.sleep(0.1)
                # The leader enables the agent's features.
                time.sleep(3)
                yield node
            finally:
                try:
                    node.remove_vms()
                finally:
                    agent.terminate()
        os.sync()
