"""The products that are compared, each with its default settings, behind the operations that all of them have."""
import importlib
import os
import re
import shutil
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from pathlib import Path

from .processes import TIMEOUT, run
from .records import GUEST_MIB

PARENT = "parent"


class Product(ABC):
    """`inputs` is the folder that deploy/bench/kvm.sh has filled. The product keeps all its files in `home`."""

    measures_snapshots = True

    def __init__(self, inputs: Path, home: Path) -> None:
        self.inputs = inputs
        self.home = home

    @abstractmethod
    def boot(self) -> None:
        """Starts the VM `PARENT` with one vCPU, busybox, the program `work`, and the folder /python."""

    @abstractmethod
    def execute(self, vm: str, *command: object) -> str:
        """Runs a command in a VM, and returns its output."""

    @abstractmethod
    def spawn(self, *command: object) -> None:
        """Starts a command in the parent, and does not wait for its end."""

    @abstractmethod
    def fork(self, name: str) -> None:
        """Forks the parent, which continues to run."""

    def snapshot(self, name: str) -> None:
        """Takes a snapshot of the parent's memory and disk."""
        raise NotImplementedError

    @abstractmethod
    def remove(self, vms: list[str]) -> None:
        """Deletes VMs in this order."""


class ForkyPig(Product):
    """A cluster of one node, used through its command line."""

    def cli(self, *arguments: object) -> str:
        return run(self.inputs / "fpagent", "--timeout", f"{TIMEOUT}s", *arguments)

    def start_agent(self) -> None:
        program, data, socket = self.inputs / "fpagent", self.home / "agent", self.home / "agent.sock"
        os.environ["FPAGENT_ADDR"] = f"unix://{socket}"
        run(program, "init", "--data-dir", data, "--name", "bench", "--listen", "127.0.0.1:7871")
        with open(self.home / "agent.log", "w") as log:
            agent = subprocess.Popen([program, "run", "--data-dir", data, "--socket", socket], stdout=log, stderr=log)
        deadline = time.monotonic() + TIMEOUT
        while not socket.exists() or subprocess.run([program, "status"], capture_output=True).returncode != 0:
            if agent.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError("the agent did not start")
            time.sleep(0.2)

    def boot(self) -> None:
        self.start_agent()
        image = self.inputs / "tiny"
        settings = dict(re.findall(r'(\w+)="(.*)"', (image / "image.env").read_text()))
        self.cli("image", "import", "tiny", "--kernel", image / "vmlinuz", "--initrd", image / "initrd",
                 "--disk", image / "disk.qcow2", "--cmdline", settings["CMDLINE"],
                 "--ready-line", settings["READY_LINE"], "--boot-timeout", f"{TIMEOUT}s")
        self.cli("vm", "create", PARENT, "--image", "tiny", "--memory", f"{GUEST_MIB}M", "--wait")
        self.cli("cp", self.inputs / "work", f"{PARENT}:/bin/work")
        self.cli("cp", self.inputs / "python", f"{PARENT}:/python")
        # The peers have these files in their image, and not in the guest's page cache.
        self.execute(PARENT, "sh", "-c", "chmod +x /bin/work && sync && echo 3 >/proc/sys/vm/drop_caches")

    def execute(self, vm: str, *command: object) -> str:
        return self.cli("exec", vm, "--", *command)

    def spawn(self, *command: object) -> None:
        self.cli("exec", "-d", PARENT, "--", *command)

    def fork(self, name: str) -> None:
        self.cli("fork", PARENT, "--name", name)

    def snapshot(self, name: str) -> None:
        self.cli("snapshot", "create", PARENT, name, "--replicas", 1, "--wait")

    def remove(self, vms: list[str]) -> None:
        self.cli("vm", "rm", "--force", *vms)


class Microsandbox(Product):
    """Used through its command line."""

    def boot(self) -> None:
        # microsandbox starts itself by its name.
        os.environ["PATH"] = f"{self.inputs}/peers/microsandbox/_bundled/bin:{os.environ['PATH']}"
        run("msb", "load", "-q", "-i", self.inputs / "busybox.tar")
        run("msb", "create", "busybox", "-q", "-c", 1, "-m", f"{GUEST_MIB}M", "--pull", "never", "-n", PARENT)

    def execute(self, vm: str, *command: object) -> str:
        return run("msb", "exec", "--no-stdin", vm, "--", *command)

    def spawn(self, *command: object) -> None:
        # The shell must stay until the command has left its session.
        self.execute(PARENT, "sh", "-c", 'setsid "$@" </dev/null >/dev/null 2>&1 & sleep 1', "-", *command)

    def fork(self, name: str) -> None:
        run("msb", "fork", "-q", PARENT, "-n", name)

    def snapshot(self, name: str) -> None:
        run("msb", "snapshot", "create", name, "-q", "--sandbox", PARENT, "--full")

    def remove(self, vms: list[str]) -> None:
        run("msb", "rm", "-q", "-f", *vms)


class Smolvm(Product):
    """Used through its Python library, so its times do not include the start of a client program."""

    measures_snapshots = False

    def boot(self) -> None:
        shutil.copytree(self.inputs / "peers/templates", self.home / ".smolvm", copy_function=os.link)
        # A seed only speeds up later boots of the image. Making it would take a second boot.
        os.environ["SMOLVM_IMAGE_SEEDS"] = "0"
        sys.path.insert(0, str(self.inputs / "peers"))
        self.smol = importlib.import_module("smol")
        resources = self.smol.ResourceSpec(cpus=1, memory_mb=GUEST_MIB, network=False)
        config = self.smol.MachineConfig(name=PARENT, image=str(self.inputs / "busybox.tar"), branchable=True,
                                         resources=resources, ready_timeout_seconds=TIMEOUT)
        self.vms = {PARENT: self.smol.Machine.create(config, self.smol.ConnectOptions(target="local"))}

    def execute(self, vm: str, *command: object) -> str:
        done = self.vms[vm].exec([str(word) for word in command], self.smol.ExecOptions(timeout=TIMEOUT))
        if done.exit_code != 0:
            raise RuntimeError(f"{command} in {vm} ended with {done.exit_code}: {done.stderr}")
        return str(done.stdout)

    def spawn(self, *command: object) -> None:
        self.vms[PARENT].exec([str(word) for word in command], self.smol.ExecOptions(background=True))

    def fork(self, name: str) -> None:
        self.vms[name] = self.vms[PARENT].branch(name)

    def remove(self, vms: list[str]) -> None:
        for vm in vms:
            self.vms[vm].delete()


PRODUCTS: dict[str, type[Product]] = {"fp": ForkyPig, "old": ForkyPig, "msb": Microsandbox, "smol": Smolvm}
