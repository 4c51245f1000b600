"""Measures creates and changes on one node, without any paused sandbox and with many."""

import argparse
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
from e2b import Sandbox
from page.figures import report

from bench import cluster
from support import URL, use_new_key

CREATES = 60
CHANGES = 2_000
CHANGE_INTERVAL = 1 / 50
VMS = httpx.Client(base_url=f"{URL}/forkypig.v1.VmService", headers={"X-API-Key": use_new_key()}, timeout=60)


def add_paused(_: int) -> float:
    """Returns the seconds of the fork. Its guest never runs, which would only make the setup longer."""
    sandbox = {"template": "base", "timeoutMs": 3_600_000}
    forked = VMS.post("/Fork", json={"source": "@base", "count": 1, "paused": True, "sandbox": sandbox})
    (child,) = forked.raise_for_status().json()["children"]
    VMS.post("/SuspendVm", json={"vm": child["id"]}).raise_for_status()
    return forked.elapsed.total_seconds()


def measure() -> dict[str, float]:
    """Returns times in seconds."""
    (agent,) = map(cluster.agent, cluster.NODES)

    creates = []
    before_creates = cluster.processor_seconds(agent)
    for _ in range(CREATES):
        begun = time.monotonic()
        sandbox = Sandbox.create()
        creates.append(time.monotonic() - begun)
        sandbox.kill()

    before_changes = cluster.processor_seconds(agent)
    with Sandbox.create(timeout=3600) as sandbox:
        begun = time.monotonic()
        for number in range(CHANGES):
            time.sleep(max(0, begun + number * CHANGE_INTERVAL - time.monotonic()))
            sandbox.set_timeout(3600)

    return {
        "A create": statistics.median(creates),
        "The agent's processor time for a create and a kill": (before_changes - before_creates) / CREATES,
        "The agent's processor time for a change": (cluster.processor_seconds(agent) - before_changes) / CHANGES,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    count = 500 if parser.parse_args().quick else 10_000
    cluster.make_template("tiny", "128M")
    without = measure()

    with ThreadPoolExecutor(6) as pool:
        seconds = list(pool.map(add_paused, range(count)))
    print(f"{count} forks: median {statistics.median(seconds):.2f} s, longest {max(seconds):.2f} s")

    for name, value in measure().items():
        report(name, value, "s", without[name], f"without the {count:,} paused sandboxes")


if __name__ == "__main__":
    main()
