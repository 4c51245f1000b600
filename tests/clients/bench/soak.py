"""Runs episodes with E2B's client, kills agents in the second half, and counts failures and leaks."""

import argparse
import itertools
import re
import statistics
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TypeVar

import httpx
from e2b import Sandbox, SandboxQuery

from bench import cluster
from support import URLS, data, use_new_key

T = TypeVar("T")
SHELL = ["sh", "-c"]
HTTP = httpx.Client(headers={"X-API-Key": use_new_key()}, timeout=60)
KILLS = 8
REST = 130
"""Seconds after which an idle node has given up its ready forks and has searched for unused files."""
KEPT_OPERATIONS = 1_000
KEPT_REQUESTS = 10_000
BROKEN = re.compile(r"connect|broke|reset|closed|unavailable|error sending request|reading a body", re.IGNORECASE)


class EpisodeFailed(Exception):
    """A call has failed for another reason than a killed agent."""


class Stage:
    """A part of the run, with the results of its calls."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.seconds: dict[str, list[float]] = defaultdict(list)
        self.broken: Counter[str] = Counter()
        self.failed: Counter[str] = Counter()
        self.all_up = threading.Event()
        self.all_up.set()
        self.back_at = dict.fromkeys(URLS, 0.0)

    def call(self, kind: str, agents: list[str], action: Callable[[], T]) -> T:
        """Makes a call through `agents`. Repeats it only if its connection broke because one of them was killed."""
        while True:
            begun = time.monotonic()
            try:
                result = action()
                self.seconds[kind].append(time.monotonic() - begun)
                return result
            except Exception as error:
                text = f"{kind}: {type(error).__name__}: {re.sub('[0-9A-Za-z]{20,}', 'ID', str(error))[:200]}"
                print(time.strftime("%T"), text, file=sys.stderr)
                if not BROKEN.search(text) or all(self.back_at[agent] < begun for agent in agents):
                    self.failed[text] += 1
                    raise EpisodeFailed from error
                self.broken[kind] += 1
                self.all_up.wait(120)

    def run(self, episodes: Iterator[int], at_once: int, interval: float) -> None:
        """Runs episodes, each at least `interval` seconds after the previous one."""
        places = threading.Semaphore(at_once)
        with ThreadPoolExecutor(at_once) as pool:
            running = []
            for number in episodes:
                places.acquire()
                running.append(pool.submit(self.episode, number))
                running[-1].add_done_callback(lambda _: places.release())
                time.sleep(interval)
        for episode in running:
            with suppress(EpisodeFailed):
                episode.result()

    def episode(self, number: int) -> None:
        url = URLS[number % len(URLS)]
        api = {"api_url": url, "sandbox_url": url}
        tag = {"episode": f"{self.name} {number}"}

        parent = self.call("create", [url], lambda: Sandbox.create(timeout=3600, metadata=tag, **api))
        agents = [url, self.call("info", [url], lambda: node_of(parent, url))]
        write = f"echo {number} | dd of=/dev/shm/state bs=8M conv=sync 2>&1; echo {number} >/note"
        self.call("run", agents, lambda: parent.commands.run(write, shell=SHELL, user="root"))

        child = self.call("fork", [url], lambda: fork(parent))
        self.call("pause", [url], child.pause)
        self.call("resume", [url], lambda: child.connect(timeout=3600))
        check = f'[ "$(head -n 1 /dev/shm/state) $(cat /note)" = "{number} {number}" ]'
        self.call("check", agents, lambda: child.commands.run(check, shell=SHELL))

        # A killed gateway may have created a sandbox without answering.
        listed = self.call("list", [url], lambda: Sandbox.list(SandboxQuery(metadata=tag), **api).next_items())
        ids = {sandbox.sandbox_id for sandbox in listed}
        if not ids >= {parent.sandbox_id, child.sandbox_id}:
            self.failed["a sandbox was lost"] += 1
        for sandbox in ids:
            self.call("kill", [url], lambda: Sandbox.kill(sandbox, **api))

    def kill_agents(self, seconds: float) -> None:
        for node, url in itertools.islice(itertools.cycle(zip(cluster.NODES, URLS)), KILLS):
            time.sleep(seconds / (KILLS + 1))
            self.all_up.clear()
            self.back_at[url] = float("inf")
            cluster.kill_and_restart(node)
            self.back_at[url] = time.monotonic()
            self.all_up.set()

    def report(self) -> None:
        calls = sum(map(len, self.seconds.values()))
        print(f"{self.name}: {len(self.seconds['check'])} episodes, {calls} calls, {self.failed.total()} failed")
        for kind, seconds in self.seconds.items():
            times = f"median {statistics.median(seconds or [0]):5.2f} s, longest {max(seconds, default=0):5.2f} s"
            print(f"  {kind:7}{times}, {self.broken[kind]} broken by a kill")
        for text, count in self.failed.most_common():
            print(f"  {count} x {text}")


def node_of(sandbox: Sandbox, url: str) -> str:
    """Returns the gateway of a sandbox's node. E2B's client does not show this field."""
    answer = HTTP.get(f"{url}/sandboxes/{sandbox.sandbox_id}")
    return URLS[int(answer.raise_for_status().json()["clientID"]) - 1]


def fork(parent: Sandbox) -> Sandbox:
    (child,) = parent.fork(count=1, timeout=3600)
    if isinstance(child, Exception):
        raise child
    return child


def numbers_for(seconds: float) -> Iterator[int]:
    end = time.monotonic() + seconds
    return itertools.takewhile(lambda _: time.monotonic() < end, itertools.count())


def warm_up(stage: Stage, at_once: int, share: float) -> None:
    """Fills the bounded histories of the state: requests, events and operations."""
    with Sandbox.create(timeout=3600) as sandbox, ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: sandbox.set_timeout(3600), range(int(KEPT_REQUESTS * share))))
    stage.run(iter(range(int(KEPT_OPERATIONS / 4 * share))), at_once, 0)


def levels_at_rest() -> dict[str, float]:
    time.sleep(REST)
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
        kills = pool.submit(faulty.kill_agents, half)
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
