"""Forks and snapshots of guests that work."""

import time
from pathlib import Path
from statistics import median

from page.figures import report

from .node import Node, timed

STEPS = [
    "python3 -c 'import json, sqlite3, ssl, asyncio, decimal, unittest'",
    "cp -r /usr/lib/python3.11 /root/work; cd /root/work; git init -q; git add .; "
    "git -c user.name=a -c user.email=a@example.org commit -qm first",
    """python3 -c 'import sqlite3; sqlite3.connect("/root/rows.db").executescript("create table t as """
    """with recursive n(i) as (select 1 union all select i + 1 from n where i < 200000) """
    """select i, hex(randomblob(50)) from n")'""",
    "grep -r forkypig /usr/share /etc | wc -l",
    "cd /root/work; echo '# more' >>os.py; git status --short",
]
FILL = """python3 -c '
import os
block = os.urandom(1 << 20)
with open("/mnt/used", "wb") as file:
    for _ in range(2048): file.write(block)'"""
FORKS_PER_STEP = 4
HISTORY = 200


def job(node: Node, images: Path) -> None:
    """A Debian guest with 4 GiB, half of it in use, runs commands. Each is followed by a snapshot and a fork."""
    boot = node.boot("parent", images / "debian", "4G") + timed(node.ask, "parent")
    node.shell("parent", f"mount -t tmpfs -o size=3g used /mnt; {FILL}")
    alone = node.memory()

    before = node.disk()
    first_save = timed(node.snapshot, "parent", "start")
    first_size = node.disk() - before

    answers, saves, sizes = [], [], []
    for number, script in enumerate(STEPS):
        node.shell("parent", script)
        before = node.disk()
        begun = time.monotonic()
        node.call("snapshot", "create", "parent", f"s{number}", "--no-wait")
        node.call("fork", f"@s{number}", "--name", f"first{number}")
        node.ask(f"first{number}")
        answers.append(time.monotonic() - begun)

        while node.json("snapshot", "show", f"s{number}")["safety"] == "memory":
            time.sleep(0.1)
        saves.append(time.monotonic() - begun)
        sizes.append(node.disk() - before)

    report("Debian: a fork answers after a command", median(answers), "s", boot, "a boot answers")
    report("The slowest of them", max(answers), "s", boot, "a boot answers")
    report("Its snapshot is on disk", median(saves), "s", first_save, "the first snapshot")
    report("Size of that snapshot", median(sizes), "MiB", first_size, "the first snapshot")

    for number in range(len(STEPS)):
        for child in node.json("fork", f"@s{number}", "-n", str(FORKS_PER_STEP - 1))["children"]:
            node.ask(child["name"])
        # Shows whether forks of different snapshots share what they read.
        node.shell(f"first{number}", "dd if=/mnt/used of=/dev/null bs=1M count=256")
    report(f"Host memory with {FORKS_PER_STEP * len(STEPS)} forks", node.memory(), "MiB", alone, "the parent alone")


def first(node: Node, images: Path) -> None:
    """The first fork of a guest that has just written 6 GiB, beside that of an idle guest."""
    seconds = {}
    for name, memory, words in [("idle", "256M", ""), ("full", "8G", "fp.fill=6144")]:
        node.boot(name, images / "tiny", memory, words)
        seconds[name] = timed(node.call, "fork", name, "--name", "child") + timed(node.ask, "child")
        node.remove_vms()
    report("The first fork answers after 6 GiB were written", seconds["full"], "s", seconds["idle"], "an idle guest")


def writer(node: Node, images: Path) -> None:
    """A guest with 1 GiB in use writes 100 MiB/s, and is forked every two seconds. So is an idle one."""
    guests = {"idle": "", "writer": "fp.fill=1024 fp.rate=100"}
    for name, words in guests.items():
        node.boot(name, images / "tiny", "2G", words)
        node.snapshot(name, name)

    seconds: dict[str, list[float]] = {name: [] for name in guests}
    pauses: dict[str, list[float]] = {name: [] for name in guests}
    for name in list(guests) * 11:
        time.sleep(1)
        begun = time.monotonic()
        pauses[name].append(node.json("fork", name, "--name", "child", "--paused")["pauseMs"] / 1000)
        seconds[name].append(time.monotonic() - begun)
        node.call("vm", "rm", "--force", "child")

    for what, samples in ("A guest that keeps writing: a paused fork", seconds), ("The parent's pause", pauses):
        report(what, median(samples["writer"]), "s", median(samples["idle"]), "an idle guest")


def history(node: Node, images: Path) -> None:
    """A guest takes a snapshot after each of 200 steps. Forks of the first and the last take turns."""
    node.boot("parent", images / "tiny", "1G")
    node.snapshot("parent", "s0")
    for step in range(1, HISTORY + 1):
        # Some data stays, and some is replaced. Small files scatter the kernel's own changes.
        stays = f"dd if=/dev/urandom of=/dev/shm/{step} bs=1M count=1"
        replaced = f"dd if=/dev/zero of=/dev/shm/again{step % 7} bs=1M count=5"
        node.shell("parent", f"{stays}; {replaced}; cp -r /etc /root/{step}")
        node.call("snapshot", "create", "parent", f"s{step}")
    node.snapshot("parent", "last")

    seconds: dict[str, list[float]] = {"@s0": [], "@last": []}
    for snapshot in list(seconds) * 15:
        time.sleep(0.3)
        [child] = node.json("fork", snapshot, "--name", "child")["children"]
        seconds[snapshot].append(child["runningMs"] / 1000)
        node.call("vm", "rm", "--force", "child")

    what = f"A fork runs after {HISTORY} snapshots"
    report(what, median(seconds["@last"]), "s", median(seconds["@s0"]), "a fork of the first")
