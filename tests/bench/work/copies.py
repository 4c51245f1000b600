"""Forks that are copies of their parent's process, beside loaded ones. Only for hosts without KVM."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from page.figures import report

from .forks import BURST, REST, ROUNDS, SETTLED
from .node import Node, kibibytes, running, timed

MANY = 1000
CLIENTS = 32
"""Commands at once in a burst. With few, most of the time would be their turns among the starting guests."""
DEBIAN_ROUNDS = 7
BESIDE = os.environ.get("FP_BESIDE")
"""An earlier release, whose forks are then the baseline."""
LOADED = "loaded by the earlier release" if BESIDE else "loaded"


def tiny(node: Node, images: Path) -> None:
    with running(Path(BESIDE or node.program), node.logs, 7882, ["--fork-servers", "0"]) as other:
        for each in node, other:
            warm(each, images / "tiny", "256M")
        time.sleep(SETTLED)

        rounds = [(single(node), single(other)) for _ in range(ROUNDS)]
        for what in "The fork answers", "The parent's pause":
            copied, loaded = (median(pair[side][what] for pair in rounds) for side in (0, 1))
            report(what, copied, "s", loaded, LOADED)

        (copied, copied_memory), (loaded, loaded_memory) = burst(node, BURST), burst(other, BURST)
        report(f"{BURST} forks have all answered", copied, "s", loaded, LOADED)
        report("Host memory for each of them", copied_memory / BURST, "MiB", loaded_memory / BURST, LOADED)

    seconds, memory = burst(node, MANY)
    report(f"{MANY:,} forks have all answered", seconds, "s", copied, f"{BURST} copies")
    report("Host memory for them", memory, "MiB", copied_memory, f"{BURST} copies")


def debian(node: Node, images: Path) -> None:
    warm(node, images / "debian", "512M")
    time.sleep(SETTLED)
    rounds = [single(node) for _ in range(DEBIAN_ROUNDS)]
    first, second = (median(one[what] for one in rounds) for what in ("The fork answers", "second"))
    report("Debian: the fork answers", first, "s", second, "a second command in it")


def warm(node: Node, image: Path, memory: str) -> None:
    """Boots a parent that is itself past its first command, as users' parents are."""
    node.boot("parent", image, memory)
    node.ask("parent")


def single(node: Node) -> dict[str, float]:
    time.sleep(REST)
    begun = time.monotonic()
    fork = node.json("fork", "parent", "--name", "child")
    node.ask("child")
    figures = {
        "The fork answers": time.monotonic() - begun,
        "second": timed(node.ask, "child"),
        "The parent's pause": fork["pauseMs"] / 1000,
    }
    node.call("vm", "rm", "--force", "child")
    return figures


def burst(node: Node, count: int) -> tuple[float, float]:
    """Returns the seconds until each fork has answered with its own name, and the MiB that the host has lost."""
    def check(name: str) -> None:
        if (answer := node.call("exec", name, "--", "hostname").strip()) != name:
            raise RuntimeError(f"{name} has answered {answer}")

    time.sleep(REST)
    available = kibibytes(Path("/proc/meminfo"), "MemAvailable")
    begun = time.monotonic()
    names = [child["name"] for child in node.json("fork", "parent", "-n", str(count))["children"]]
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(check, names))

    result = time.monotonic() - begun, (available - kibibytes(Path("/proc/meminfo"), "MemAvailable")) / 1024
    node.call("vm", "rm", "--force", *names)
    return result
