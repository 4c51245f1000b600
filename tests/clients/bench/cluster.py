"""The local cluster of a benchmark, and what it takes of the host."""

import os
import re
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from work.node import import_command

from support import REPOSITORY, data, fp, until

HOME = Path(os.environ["FP_DATA_DIR"]).parent
NODES = sorted(HOME.glob("node*"))
MIB = 1 << 20
REST = 130
"""Seconds after which an idle node has given up its ready forks and has searched for unused files."""


def make_template(image: str, memory: str) -> None:
    """Imports an image of deploy/build-image.sh, and creates the snapshot `base` of it on all nodes."""
    fp(*import_command(REPOSITORY / ".local/image" / image))
    fp("vm", "create", "base", "--image", image, "--memory", memory, "--wait", "--timeout", "10m")
    # Each fork would repeat the rest of the boot, such as the console's login.
    guest = Path("/proc", str(data("vm", "show", "base")["pid"]))
    until(lambda: is_idle(guest))
    fp("snapshot", "create", "base", "base", "--replicas", len(NODES), "--wait", "--timeout", "10m")
    fp("vm", "rm", "--force", "base")


def agent(node: Path) -> Path:
    """Returns the folder of a node's agent in /proc."""
    return Path("/proc", (node / "agent.pid").read_text().strip())


def is_idle(process: Path) -> bool:
    before = processor_seconds(process)
    time.sleep(1)
    return processor_seconds(process) - before < 0.1


def processor_seconds(process: Path) -> float:
    fields = (process / "stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def kill_and_restart(node: Path) -> None:
    os.kill(int(agent(node).name), signal.SIGKILL)
    time.sleep(2)
    start_agents()


def restart(node: Path) -> None:
    """Starts the program of FPAGENT when the old agent has ended, as systemd does."""
    process = agent(node)
    os.kill(int(process.name), signal.SIGTERM)
    until(lambda: not (process / "exe").exists())
    start_agents()


def start_agents() -> None:
    command = [REPOSITORY / "deploy/local-cluster.sh", "up", "--dir", HOME]
    subprocess.run(command, check=True, capture_output=True)


def processes() -> list[Path]:
    """Returns the agents, and all processes that work in their data directories."""
    return list({agent(node) for node in NODES} | processes_in(HOME))


def processes_in(folder: Path) -> set[Path]:
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "cwd").readlink().is_relative_to(folder):
                found.add(process)
    return found


def control_groups() -> int:
    mounts = re.findall(r"^\S+ (\S+) cgroup2 ", Path("/proc/mounts").read_text(), re.MULTILINE)
    memberships = "".join((process / "cgroup").read_text() for process in processes())
    of_agents = set(re.findall(r"^0::/(fpagent-\w+)", memberships, re.MULTILINE))
    return sum(1 for group in of_agents for _ in Path(mounts[0], group).rglob("cgroup.procs"))


def disk_mib() -> float:
    """Leaves out the text logs, which grow until they are rotated."""
    command = ["du", "-skx", "--exclude=agent.log", "--exclude=audit*", HOME]
    return int(subprocess.run(command, capture_output=True, text=True).stdout.split()[0]) / 1024


def state_mib() -> float:
    backup = HOME / "state.backup"
    fp("backup", backup)
    size = backup.stat().st_size
    backup.unlink()
    return size / MIB


def memory_mib(node: Path) -> float:
    return int(re.findall(r"RssAnon:\s+(\d+)", (agent(node) / "status").read_text())[0]) / 1024


def levels() -> dict[str, float]:
    """Measures everything that could leak."""
    return {
        "processes": len(processes()),
        "descriptors": sum(len(os.listdir(process / "fd")) for process in processes()),
        "mounts": Path("/proc/mounts").read_text().count(str(HOME)),
        "control groups": control_groups(),
        "disk, MiB": disk_mib(),
        "replicated state, MiB": state_mib(),
        "agents' memory, MiB": sum(map(memory_mib, NODES)),
    }
