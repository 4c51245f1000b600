"""Describes this machine, and waits until it is idle."""

import os
import re
import subprocess
import sys
import time
from pathlib import Path

MOST_BUSY_PROCESSORS = 0.2
SAMPLE_SECONDS = 3
IDLE_TIMEOUT = 300


def describe() -> str:
    processors = re.findall(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    model = re.sub(r"\((R|TM)\)| Processor| CPU", "", processors[0])
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / (1 << 30)
    linux = ".".join(os.uname().release.split(".")[:2])
    qemu = subprocess.check_output(["qemu-system-x86_64", "--version"], text=True).split()[3]
    return f"{len(processors)} × {model}, {memory:.0f} GiB, Linux {linux}, QEMU {qemu}"


def busy_seconds() -> float:
    user, nice, system = Path("/proc/stat").read_text().split()[1:4]
    return (int(user) + int(nice) + int(system)) / os.sysconf("SC_CLK_TCK")


def wait_until_idle() -> None:
    os.sync()
    deadline = time.monotonic() + IDLE_TIMEOUT
    while time.monotonic() < deadline:
        before = busy_seconds()
        time.sleep(SAMPLE_SECONDS)
        busy = (busy_seconds() - before) / SAMPLE_SECONDS
        if busy <= MOST_BUSY_PROCESSORS:
            return
        print(f"waiting: other work keeps {busy:.1f} processors busy", file=sys.stderr)
    sys.exit("this machine is not idle; end its other work, and repeat the command")
