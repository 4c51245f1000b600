"""The measurements of `deploy/bench.sh sizes`: what unused maxima cost a fork, and what another size costs.

All kinds of forks take turns, so that a change of the host's speed affects them alike.
"""

import argparse
import time
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from .node import LIMIT, MIB, Node, running, timed

MAXIMA = ("--max-memory", "8G", "--max-cpus", "4")
"""The defaults of templates."""
SMALL = ("--memory", "1G", "--cpus", "1")
LARGE = ("--memory", "4G", "--cpus", "2")
REST = 1
"""Seconds in which a fork, or the agent, finishes its background work."""

KINDS = {
    "Without maxima": ("@fixed",),
    "With unused maxima": ("@job",),
    "4 GiB and two processors": ("@job", *LARGE),
    "The same without a resized snapshot": ("@untagged", *LARGE),
}


@dataclass
class Sample:
    seconds: float
    cpu_seconds: float
    private_mib: float


def prepare(node: Node, image: Path) -> None:
    """Makes the snapshots of `KINDS`, and the resized snapshot of the template."""
    for name, options in ("fixed", ()), ("job", MAXIMA), ("untagged", MAXIMA):
        node.boot(name, image, "512M", options=options)
        node.shell(name, "sleep 5; sync")
        node.snapshot(name, name)
    node.call("template", "tag", "job", "job:v1")
    node.remove_vms()

    measure(node, ("@job", *LARGE))
    deadline = time.monotonic() + LIMIT
    while [one["safety"] for one in node.json("snapshot", "ls")["items"]] != ["disk"] * 4:
        if time.monotonic() > deadline:
            raise TimeoutError("the template has no resized snapshot")
        time.sleep(REST)


def measure(node: Node, arguments: tuple[str, ...]) -> Sample:
    time.sleep(REST)
    seconds = timed(node.call, "fork", *arguments, "--name", "child") + timed(node.call, "exec", "child", "--", "true")

    time.sleep(REST)
    child = node.json("vm", "show", "child")
    threads = Path(f"/proc/{child['pid']}/task").glob("*/schedstat")
    cpu_seconds = sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9
    node.call("vm", "rm", "--force", "child")
    return Sample(seconds, cpu_seconds, child["memoryUse"]["privateBytes"] / MIB)


def compare(node: Node, rounds: int) -> None:
    samples: dict[str, list[Sample]] = {kind: [] for kind in KINDS}
    for _ in range(rounds):
        for kind, arguments in KINDS.items():
            samples[kind].append(measure(node, arguments))

    print("| fork | until a command has run | QEMU's processor time | private memory |\n|---|---|---|---|")
    for kind, taken in samples.items():
        seconds = median(one.seconds for one in taken)
        cpu_seconds = median(one.cpu_seconds for one in taken)
        private_mib = median(one.private_mib for one in taken)
        print(f"| {kind} | {1000 * seconds:,.0f} ms | {1000 * cpu_seconds:,.0f} ms | {private_mib:.1f} MiB |")


def resize(node: Node) -> None:
    node.fork_and_ask("@job", "child")
    print(f"\n`vm resize` to 4 GiB and two processors: {timed(node.call, 'vm', 'resize', 'child', *LARGE):.2f} s")
    print(f"Then to 1 GiB and one: {timed(node.call, 'vm', 'resize', 'child', *SMALL):.2f} s")

    node.call("fork", "@job", *LARGE, "--name", "full")
    script = "mount -o remount,size=100% /dev/shm; dd if=/dev/zero of=/dev/shm/fill bs=1M count=3700; free -m"
    print(f"\nA large fork that has filled its memory:\n{node.shell('full', script)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in "program", "image", "logs":
        parser.add_argument(name, type=lambda text: Path(text).resolve())
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()

    with running(options.program, options.logs) as node:
        prepare(node, options.image)
        compare(node, options.rounds)
        resize(node)


if __name__ == "__main__":
    main()
