"""Measures creates and changes on one node, without any paused sandbox and with many."""

import argparse
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from e2b import Sandbox

from bench import cluster
from support import use_new_key

CREATES = 60
CHANGES = 2_000
CHANGE_INTERVAL = 1 / 50


def timed_create() -> tuple[Sandbox, float]:
    begun = time.monotonic()
    return Sandbox.create(timeout=3600), time.monotonic() - begun


def add_paused(_: int) -> float:
    sandbox, seconds = timed_create()
    sandbox.pause()
    return seconds


def measure() -> dict[str, float]:
    """Returns times in milliseconds."""
    (node,) = cluster.NODES

    creates = []
    before_creates = cluster.processor_seconds(node)
    for _ in range(CREATES):
        sandbox, seconds = timed_create()
        creates.append(seconds)
        sandbox.kill()

    before_changes = cluster.processor_seconds(node)
    with Sandbox.create(timeout=3600) as sandbox:
        begun = time.monotonic()
        for number in range(CHANGES):
            time.sleep(max(0, begun + number * CHANGE_INTERVAL - time.monotonic()))
            sandbox.set_timeout(3600)

    return {
        "median create": 1000 * statistics.median(creates),
        "agent's processor time for a create and a kill": 1000 * (before_changes - before_creates) / CREATES,
        "agent's processor time for a change": 1000 * (cluster.processor_seconds(node) - before_changes) / CHANGES,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    count = 500 if parser.parse_args().quick else 10_000
    use_new_key()
    cluster.make_template("tiny", "128M")
    without = measure()

    with ThreadPoolExecutor(6) as pool:
        seconds = list(pool.map(add_paused, range(count)))
    print(f"{count} forks: median {statistics.median(seconds):.2f} s, longest {max(seconds):.2f} s")

    for name, value in measure().items():
        print(f"{name}: {without[name]:.2f} ms, with {count} paused {value:.2f} ms ({value / without[name]:.2f} times)")


if __name__ == "__main__":
    main()
