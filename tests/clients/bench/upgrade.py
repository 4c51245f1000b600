"""Upgrades the agents by the steps of docs/upgrading.md, while episodes run. No call is repeated.

The cluster has started with the old program.
"""

import argparse
import itertools
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from e2b import Sandbox

from bench import cluster
from bench.episodes import SHELL, Stage
from support import URLS, data, fp

AT_ONCE = 4
INTERVAL = 20
"""Seconds before each agent's upgrade, and after the last."""


def upgrade(stage: Stage, program: str) -> None:
    os.environ["FPAGENT"] = program
    for node, url in zip(cluster.NODES, URLS):
        time.sleep(INTERVAL)
        fp("node", "cordon", node.name)
        with stage.without_gateway(url):
            cluster.restart(node)
            fp("node", "uncordon", node.name)
    time.sleep(INTERVAL)


def versions() -> list[str]:
    return [node["capacity"]["agentVersion"] for node in data("node", "ls")["items"]]


def create_bystanders() -> list[Sandbox]:
    """Returns sandboxes that live through the whole upgrade. Half of them are paused."""
    sandboxes = [Sandbox.create(timeout=3600) for _ in range(2 * len(URLS))]
    for sandbox in sandboxes:
        sandbox.commands.run(f"echo {sandbox.sandbox_id} >/dev/shm/note", shell=SHELL)
    for sandbox in sandboxes[::2]:
        sandbox.pause()
    return sandboxes


def has_survived(sandbox: Sandbox) -> bool:
    with sandbox.connect():
        return sandbox.commands.run("cat /dev/shm/note", shell=SHELL).stdout.strip() == sandbox.sandbox_id


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the new fpagent")
    program = parser.parse_args().program

    cluster.make_template("tiny", "128M")
    bystanders = create_bystanders()
    print("before:", *versions())

    stage = Stage("upgrade")
    with ThreadPoolExecutor() as pool:
        upgrading = pool.submit(upgrade, stage, program)
        stage.run(itertools.takewhile(lambda _: not upgrading.done(), itertools.count()), AT_ONCE, 0)
        upgrading.result()
    stage.report()
    print("after:", *versions())

    survivors = sum(map(has_survived, bystanders))
    left = len(data("vm", "ls")["items"])
    print(f"{survivors} of {len(bystanders)} older sandboxes have their memory; {left} sandboxes left")
    return survivors == len(bystanders) and not (left or stage.failed)


sys.exit(0 if main() else 1)
