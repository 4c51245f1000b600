"""Runs episodes with E2B's client, kills agents in the second half, and counts failures and leaks."""

import argparse
import itertools
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from e2b import Sandbox

from bench import cluster
from bench.episodes import Stage, numbers_for
from support import URLS, data

KILLS = 8
KEPT_OPERATIONS = 1_000
KEPT_REQUESTS = 10_000


def kill_agents(stage: Stage, seconds: float) -> None:
    for node, url in itertools.islice(itertools.cycle(zip(cluster.NODES, URLS)), KILLS):
        time.sleep(seconds / (KILLS + 1))
        with stage.outage(url):
            cluster.kill_and_restart(node)


def warm_up(stage: Stage, at_once: int, share: float) -> None:
    """Fills the bounded histories of the state: requests, events and operations."""
    with Sandbox.create(timeout=3600) as sandbox, ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: sandbox.set_timeout(3600), range(int(KEPT_REQUESTS * share))))
    stage.run(iter(range(int(KEPT_OPERATIONS / 4 * share))), at_once, 0)


def levels_at_rest() -> dict[str, float]:
    time.sleep(cluster.REST)
    return cluster.levels()


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--at-once", type=int, default=12)
    parser.add_argument("--interval", type=float, default=0)
    options = parser.parse_args()
    half = 60 if options.quick else 45 * 60 / 2
    stages = warming, calm, faulty = Stage("warm-up"), Stage("without faults"), Stage("with kills")

    cluster.make_template("tiny", "128M")
    warm_up(warming, options.at_once, 0.02 if options.quick else 1)
    warming.report()
    before = {} if options.quick else levels_at_rest()

    calm.run(numbers_for(half), options.at_once, options.interval)
    calm.report()
    # A restart would hide a leak of memory.
    print(f"agents' memory before the first kill: {sum(map(cluster.memory_mib, cluster.NODES)):.1f} MiB")

    with ThreadPoolExecutor() as pool:
        kills = pool.submit(kill_agents, faulty, half)
        faulty.run(numbers_for(half), options.at_once, options.interval)
        kills.result()
    faulty.report()

    after = cluster.levels() if options.quick else levels_at_rest()
    for name, level in after.items():
        print(f"{name:22}{before.get(name, float('nan')):9.1f} after the warm-up,{level:9.1f} at the end")
    left = len(data("vm", "ls")["items"])
    print(f"{left} sandboxes left")

    has_leaks = any(after[name] > 1.1 * level for name, level in before.items())
    return not (left or has_leaks or any(stage.failed for stage in stages))


sys.exit(0 if main() else 1)
