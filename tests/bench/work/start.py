"""The measurements of `deploy/bench.sh start`: the first moments of a fork, beside another program.

Both agents run at the same time, and take turns. Each boots its own images, since `fpguest` is part of the product.
"""

import argparse
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from statistics import median

from page.figures import report

from .forks import BURST, BURST_ROUNDS, REST, ROUNDS, SETTLED, paused_burst
from .node import Node, running, timed

MEMORY = {"tiny": "256M", "debian": "512M"}

Samples = dict[str, float]


def first_moments(node: Node) -> Samples:
    fork = timed(node.call, "fork", "parent", "--name", "child")
    first = timed(node.ask, "child")
    second = timed(node.ask, "child")
    node.call("vm", "rm", "--force", "child")
    return {"`fpagent fork` returns": fork, "the fork answers": fork + first, "a second command": second}


def burst(node: Node) -> Samples:
    return {f"{BURST} paused forks": paused_burst(node)}


def take_turns(guest: str, nodes: list[Node], measure: Callable[[Node], Samples], rounds: int) -> None:
    samples: dict[str, dict[Node, list[float]]] = defaultdict(lambda: defaultdict(list))
    for number in range(rounds):
        for node in nodes[::-1] if number % 2 else nodes:
            time.sleep(REST)
            for what, seconds in measure(node).items():
                samples[what][node].append(seconds)

    for what, by_node in samples.items():
        own, other = (median(by_node[node]) for node in nodes)
        report(f"{guest}: {what}", own, "s", other, "the other program")


def compare(guest: str, images: dict[Node, Path]) -> None:
    for node, folder in images.items():
        node.boot("parent", folder / guest, MEMORY[guest])
        node.ask("parent")
    time.sleep(SETTLED)
    for node in images:
        node.snapshot("parent", "warm")

    take_turns(guest, list(images), first_moments, ROUNDS)
    take_turns(guest, list(images), burst, BURST_ROUNDS)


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
