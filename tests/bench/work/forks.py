"""Forks of a small idle guest, beside its boot and beside empty QEMU processes."""

import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from page.figures import report

from .node import Node, timed

BOOTS = 3
ROUNDS = 15
BURST_ROUNDS = 3
BURST = 100
REST = 1
"""Seconds before each measurement, in which the agent finishes its background work."""
SETTLED = 35
"""Seconds until a booted guest has written its cache to disk. Each fork would otherwise repeat that."""


def idle(node: Node, images: Path) -> None:
    boots = []
    for _ in range(BOOTS):
        node.remove_vms()
        boots.append(node.boot("parent", images / "tiny", "256M") + timed(node.ask, "parent"))
    booted_memory = node.private_memory("parent")
    time.sleep(SETTLED)
    node.snapshot("parent", "warm")

    single(node, median(boots), booted_memory)
    bursts(node, median(boots))


def single(node: Node, boot: float, booted_memory: float) -> None:
    returned, answered, second, in_parent, memory = [], [], [], [], []
    for _ in range(ROUNDS):
        time.sleep(REST)
        returned.append(timed(node.call, "fork", "parent", "--name", "child"))
        answered.append(returned[-1] + timed(node.ask, "child"))
        second.append(timed(node.ask, "child"))
        in_parent.append(timed(node.ask, "parent"))
        memory.append(node.private_memory("child"))
        node.call("vm", "rm", "--force", "child")

    report("`fpagent fork` returns", median(returned), "s", boot, "a boot answers")
    report("The fork answers", median(answered), "s", boot, "a boot answers")
    report("A second command in it", median(second), "s", median(in_parent), "in the parent")
    report("Its private memory", median(memory), "MiB", booted_memory, "the booted guest")


def bursts(node: Node, boot: float) -> None:
    paused, empty = [], []
    for _ in range(BURST_ROUNDS):
        time.sleep(REST)
        paused.append(paused_burst(node))
        time.sleep(REST)
        empty.append(timed(empty_qemus))
    report(f"{BURST} paused forks", median(paused), "s", median(empty), f"{BURST} runs of an empty QEMU")

    begun = time.monotonic()
    children = node.json("fork", "@warm", "-n", str(BURST))["children"]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(node.ask, (child["name"] for child in children)))
    report(f"{BURST} forks have all answered", time.monotonic() - begun, "s", boot, "one boot answers")


def paused_burst(node: Node) -> float:
    seconds = timed(node.call, "fork", "@warm", "--paused", "--name", "burst", "-n", str(BURST))
    node.call("vm", "rm", "--force", *(f"burst-{number + 1}" for number in range(BURST)))
    return seconds


def empty_qemu(_number: int) -> None:
    command = ["qemu-system-x86_64", "-M", "none", "-nodefaults", "-display", "none", "-monitor", "stdio"]
    subprocess.run(command, input=b"quit\n", capture_output=True, check=True)


def empty_qemus() -> None:
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(empty_qemu, range(BURST)))
