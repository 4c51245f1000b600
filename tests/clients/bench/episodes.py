"""An episode with E2B's client: create a sandbox, write in it, fork it, pause and resume the fork, and check it.

As a program, runs many at once, beside single ones.
"""

import itertools
import os
import re
import statistics
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from typing import TypeVar

import httpx
from e2b import Sandbox, SandboxQuery
from page.figures import report

from bench import cluster
from support import URLS, use_new_key

T = TypeVar("T")
SHELL = ["sh", "-c"]
HTTP = httpx.Client(headers={"X-API-Key": use_new_key()})
BROKEN = re.compile(r"connect|broke|reset|closed|unavailable|error sending request|reading a body", re.IGNORECASE)
BURST = 100
BURST_TIMEOUT = 600
"""For loaded forks. Copied ones get the client's default."""


class EpisodeFailed(Exception):
    """A call has failed for another reason than the restart of an agent."""


class Stage:
    """A part of a run, with the results of its calls. The default `timeout` is that of E2B's client."""

    def __init__(self, name: str, timeout: float = 60) -> None:
        self.name = name
        self.timeout = timeout
        self.seconds: dict[str, list[float]] = defaultdict(list)
        self.broken: Counter[str] = Counter()
        self.failed: Counter[str] = Counter()
        self.all_up = threading.Event()
        self.all_up.set()
        self.back_at = dict.fromkeys(URLS, 0.0)
        self.balancer = threading.Lock()
        self.gateways = URLS
        """The gateways that get new episodes, as behind a load balancer."""
        self.begun: list[Future[None]] = []

    def call(self, kind: str, agents: list[str], action: Callable[[], T]) -> T:
        """Makes a call through `agents`. Repeats it only if its connection broke because one of them was away."""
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
            for number in episodes:
                places.acquire()
                with self.balancer:
                    url = self.gateways[number % len(self.gateways)]
                    self.begun.append(pool.submit(self.episode, number, url))
                self.begun[-1].add_done_callback(lambda _: places.release())
                time.sleep(interval)
        for episode in self.begun:
            with suppress(EpisodeFailed):
                episode.result()

    def episode(self, number: int, url: str) -> None:
        api = {"api_url": url, "sandbox_url": url, "request_timeout": self.timeout}
        command = {"shell": SHELL, "timeout": self.timeout}
        tag = {"episode": f"{self.name} {number}"}
        begun = time.monotonic()

        parent = self.call("create", [url], lambda: Sandbox.create(timeout=3600, metadata=tag, **api))
        agents = [url, self.call("info", [url], lambda: node_of(parent, url, self.timeout))]
        write = f"echo {number} | dd of=/dev/shm/state bs=8M conv=sync 2>&1; echo {number} >/note"
        self.call("run", agents, lambda: parent.commands.run(write, user="root", **command))

        child = self.call("fork", [url], lambda: fork(parent))
        self.call("pause", [url], child.pause)
        self.call("resume", [url], lambda: child.connect(timeout=3600))
        check = f'[ "$(head -n 1 /dev/shm/state) $(cat /note)" = "{number} {number}" ]'
        self.call("check", agents, lambda: child.commands.run(check, **command))

        # A killed gateway may have created a sandbox without answering.
        listed = self.call("list", [url], lambda: Sandbox.list(SandboxQuery(metadata=tag), **api).next_items())
        ids = {sandbox.sandbox_id for sandbox in listed}
        if not ids >= {parent.sandbox_id, child.sandbox_id}:
            self.failed["a sandbox was lost"] += 1
        for sandbox in ids:
            self.call("kill", [url], lambda: Sandbox.kill(sandbox, **api))
        self.seconds["episode"].append(time.monotonic() - begun)

    @contextmanager
    def outage(self, url: str) -> Iterator[None]:
        """Marks the time in which the agent of a gateway is away."""
        self.all_up.clear()
        self.back_at[url] = float("inf")
        yield
        self.back_at[url] = time.monotonic()
        self.all_up.set()

    @contextmanager
    def without_gateway(self, url: str) -> Iterator[None]:
        """Gives a gateway no new episodes, and first waits for all that have begun. Others begin meanwhile."""
        with self.balancer:
            self.gateways = [other for other in URLS if other != url]
            earlier = list(self.begun)
        wait(earlier)
        yield
        self.gateways = URLS

    def report(self) -> None:
        episodes = len(self.seconds["episode"])
        calls = sum(map(len, self.seconds.values())) - episodes
        print(f"{self.name}: {episodes} episodes, {calls} calls, {self.failed.total()} failed")
        for kind, seconds in self.seconds.items():
            times = f"median {statistics.median(seconds or [0]):5.2f} s, longest {max(seconds, default=0):5.2f} s"
            print(f"  {kind:8}{times}, {self.broken[kind]} broken by a restart")
        for text, count in self.failed.most_common():
            print(f"  {count} x {text}")


def numbers_for(seconds: float) -> Iterator[int]:
    end = time.monotonic() + seconds
    return itertools.takewhile(lambda _: time.monotonic() < end, itertools.count())


def node_of(sandbox: Sandbox, url: str, timeout: float) -> str:
    """Returns the gateway of a sandbox's node, or `url` if it has none. E2B's client does not show this field."""
    answer = HTTP.get(f"{url}/sandboxes/{sandbox.sandbox_id}", timeout=timeout)
    number = int(answer.raise_for_status().json()["clientID"])
    return URLS[number - 1] if number <= len(URLS) else url


def fork(parent: Sandbox) -> Sandbox:
    (child,) = parent.fork(count=1, timeout=3600)
    if isinstance(child, Exception):
        raise child
    return child


def measure_burst() -> None:
    cluster.make_template("debian", "512M")
    alone = Stage("alone", BURST_TIMEOUT)
    alone.run(iter(range(2 * len(URLS))), 1, 0)
    burst = Stage("burst", BURST_TIMEOUT) if os.environ.get("FPAGENT_FORK_SERVERS") == "0" else Stage("burst")
    burst.run(iter(range(BURST)), BURST, 0)
    alone.report()
    burst.report()

    report("Episodes that succeeded", len(burst.seconds["episode"]), "", BURST, "episodes that started")
    steps = {
        "create": "Create", "run": "First command", "fork": "Fork", "pause": "Pause", "resume": "Resume",
        "check": "Command after the resume", "episode": "The whole episode",
    }
    for kind, what in steps.items():
        baseline = statistics.median(alone.seconds[kind])
        report(what, statistics.median(burst.seconds[kind]), "s", baseline, "alone")
        if kind in ("run", "episode"):
            report(f"{what}, the longest", max(burst.seconds[kind]), "s", baseline, "alone")


if __name__ == "__main__":
    measure_burst()
