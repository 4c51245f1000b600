"""Describes the host, and reads how much of its memory and disk is in use."""
import os
import re
import time
from pathlib import Path

from . import processes


def processor() -> str:
    names = re.findall(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return f"{len(names)} x {names[0]}"


def is_emulated() -> bool:
    return "TCG" in processor()


def describe(data: Path) -> dict[str, str]:
    """Returns the conditions of a measurement whose files are in `data`."""
    return {
        "processor": processor(),
        "memory": f"{sizes(Path('/proc/meminfo'))['MemTotal'] / 1024:.1f} GiB",
        "kernel": os.uname().release,
        "qemu": processes.run("qemu-system-x86_64", "--version").splitlines()[0],
        "accelerator": "KVM in an emulated host: only ratios mean anything" if is_emulated() else "KVM",
        "data on": " ".join(processes.run("findmnt", "-n", "-o", "FSTYPE,SOURCE", "-T", data).split()),
        "date": time.strftime("%Y-%m-%d", time.gmtime()),
    }


def sizes(path: Path) -> dict[str, float]:
    """Returns the sizes in a file such as /proc/meminfo, in MiB. Returns none for a process that has ended."""
    try:
        text = path.read_text()
    except (FileNotFoundError, ProcessLookupError):
        return {}
    return {name: int(kib) / 1024 for name, kib in re.findall(r"^(\w+): +(\d+) kB", text, re.MULTILINE)}


def used_memory() -> float:
    """Returns the MiB of the product's anonymous memory (PSS) and of the host's page cache, with shared memory.

    Only one product runs at a time, so all changes of the page cache are its own.
    """
    os.sync()
    rollups = (sizes(Path(f"/proc/{pid}/smaps_rollup")) for pid in processes.descendants())
    return sum(rollup.get("Pss_Anon", 0) for rollup in rollups) + sizes(Path("/proc/meminfo"))["Cached"]


def used_disk(path: Path) -> float:
    """Returns the used MiB of the file system of `path`, with files that were deleted while they are open."""
    os.sync()
    space = os.statvfs(path)
    return (space.f_blocks - space.f_bfree) * space.f_frsize / (1 << 20)


def reset_memory() -> None:
    """Empties the page cache and defragments memory, so that a pass finds as many free huge pages as the one before."""
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("3")
    Path("/proc/sys/vm/compact_memory").write_text("1")
