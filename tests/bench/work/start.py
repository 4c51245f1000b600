"""The measurements of `deploy/bench.sh start`: the first moments of a fork, beside another program.

Both agents run at the same time, and take turns. Each boots its own images, since `fpguest` is part of the product.
"""

import argparse
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from .node import Node, kibibytes, running, timed

MEMORY = {"tiny": "256M", "debian": "512M"}
ROUNDS = 15
BURST_ROUNDS = 3
BURST = 100
LEAN_FORKS = 20
REST = 1
"""Seconds before each measurement, in which both agents finish their background work."""
SETTLED = 35
"""Seconds until a booted guest has written its cache to disk. Each fork would otherwise repeat that."""

Samples = dict[str, float]


def first_moments(node: Node) -> Samples:
    fork = timed(node.call, "fork", "parent", "--name", "child")
    first = timed(node.call, "exec", "child", "--", "true")
    second = timed(node.call, "exec", "child", "--", "true")
    node.call("vm", "rm", "--force", "child")

    return {
        "`fpagent fork` returns": fork,
        "then the first command": first,
        "both together": fork + first,
        "a second command": second,
    }


def burst(node: Node) -> Samples:
    seconds = timed(node.call, "fork", "@warm", "--paused", "--name", "burst", "-n", str(BURST))
    node.call("vm", "rm", "--force", *(f"burst-{number + 1}" for number in range(BURST)))
    return {f"{BURST} paused forks": seconds}


def private_memory(node: Node) -> float:
    """Returns the MiB that only one paused fork has, as the median of a few."""
    names = [f"lean-{number + 1}" for number in range(LEAN_FORKS)]
    node.call("fork", "@warm", "--paused", "--name", "lean", "-n", str(LEAN_FORKS))
    pids = [node.json("vm", "show", name)["pid"] for name in names]
    sizes = [kibibytes(Path(f"/proc/{pid}/smaps_rollup"), "Private_Clean|Private_Dirty") for pid in pids]
    node.call("vm", "rm", "--force", *names)
    return median(sizes) / 1024


def empty_qemu(_number: int) -> None:
    command = ["qemu-system-x86_64", "-M", "none", "-nodefaults", "-display", "none", "-monitor", "stdio"]
    subprocess.run(command, input=b"quit\n", capture_output=True, check=True)


def empty_qemus() -> None:
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(empty_qemu, range(BURST)))


class Comparison:
    """The samples of two agents: this program's, and the other's."""

    def __init__(self, own: Node, other: Node) -> None:
        self.nodes = [own, other]
        self.samples: dict[str, dict[Node, list[float]]] = defaultdict(lambda: defaultdict(list))

    def turns(self, number: int) -> Iterator[Node]:
        """Yields both agents, in an order that changes with each round."""
        for node in self.nodes[::-1] if number % 2 else self.nodes:
            time.sleep(REST)
            yield node

    def add(self, node: Node, samples: Samples) -> None:
        for what, seconds in samples.items():
            self.samples[what][node].append(1000 * seconds)

    def show(self, guest: str) -> None:
        print(f"\n| {guest} | this program | the other | ratio |\n|---|---|---|---|")
        for what, samples in self.samples.items():
            own, other = (median(samples[node]) for node in self.nodes)
            print(f"| {what} | {own:,.0f} ms | {other:,.0f} ms | {own / other:.2f} |")


def compare(guest: str, images: dict[Node, Path]) -> None:
    for node, folder in images.items():
        node.boot("parent", folder / guest, MEMORY[guest])
        node.call("exec", "parent", "--", "true")
    time.sleep(SETTLED)
    for node in images:
        node.snapshot("parent", "warm")

    comparison = Comparison(*images)
    for number in range(ROUNDS):
        for node in comparison.turns(number):
            comparison.add(node, first_moments(node))

    reference = []
    for number in range(BURST_ROUNDS):
        for node in comparison.turns(number):
            comparison.add(node, burst(node))
        time.sleep(REST)
        reference.append(1000 * timed(empty_qemus))

    comparison.show(guest)
    own, other = (private_memory(node) for node in images)
    print(f"| private memory of a paused fork | {own:.2f} MiB | {other:.2f} MiB | {own / other:.2f} |")
    print(f"\n{BURST} runs of an empty QEMU, two at a time: {median(reference):,.0f} ms")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in "program", "images", "other_program", "other_images", "logs":
        parser.add_argument(name, type=lambda text: Path(text).resolve())
    parser.add_argument("--only", choices=MEMORY, action="append")
    options = parser.parse_args()

    for guest in options.only or MEMORY:
        with running(options.program, options.logs) as own, running(options.other_program, options.logs, 7882) as other:
            compare(guest, {own: options.images, other: options.other_images})


if __name__ == "__main__":
    main()
