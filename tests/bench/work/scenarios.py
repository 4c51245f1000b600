"""The scenarios. Each prints its results."""

import time
from pathlib import Path
from statistics import median

from .node import MIB, Node, timed

STEPS = {
    "start Python with six imports": "python3 -c 'import json, sqlite3, ssl, asyncio, decimal, unittest'",
    "copy a folder, `git commit`": "cp -r /usr/lib/python3.11 /root/work; cd /root/work; git init -q; git add .; "
    "git -c user.name=a -c user.email=a@example.org commit -qm first",
    "a small Node program": "node -e 'console.log(Array.from({length: 1e5}, (_, i) => ({i})).length)'",
    "200,000 rows into SQLite": "sqlite3 /root/rows.db 'create table t as with recursive n(i) as "
    "(select 1 union all select i + 1 from n where i < 200000) select i, hex(randomblob(50)) from n'",
    "`grep -r`": "grep -r forkypig /usr/share /etc | wc -l",
    "edit a file, `git status`": "cd /root/work; echo '# more' >>os.py; git status --short",
}
FILL = """python3 -c '
import os
block = os.urandom(1 << 20)
with open("/mnt/used", "wb") as file:
    for _ in range(2048): file.write(block)'"""
FORKS = 10
HISTORY = 200


def job(node: Node, images: Path) -> None:
    """A Debian guest with 4 GiB, half of it in use, runs six commands. Ten forks of each step answer a command."""
    node.boot("parent", images / "debian", "4G")
    node.shell("parent", f"mount -t tmpfs -o size=3g used /mnt; {FILL}")
    before = node.disk()
    print(f"first snapshot: {timed(node.snapshot, 'parent', 'start'):.1f} s, {node.disk() - before:.0f} MiB")
    print("| step | fork, until it answers | snapshot, until on disk | disk |\n|---|---|---|---|")
    answers, saves, start = [], [], node.disk()
    for number, (step, script) in enumerate(STEPS.items()):
        node.shell("parent", script)
        before, begun = node.disk(), time.monotonic()
        node.call("snapshot", "create", "parent", f"s{number}")
        node.fork_and_ask(f"@s{number}", f"first{number}")
        answers.append(time.monotonic() - begun)
        while node.json("snapshot", "show", f"s{number}")["safety"] == "memory":
            time.sleep(0.1)
        saves.append(time.monotonic() - begun)
        print(f"| {step} | {answers[-1]:.2f} s | {saves[-1]:.1f} s | {node.disk() - before:.0f} MiB |")
    print(f"| all six | {sum(answers):.2f} s | {sum(saves):.1f} s | {node.disk() - start:.0f} MiB |")
    begun = time.monotonic()
    for number in range(len(STEPS)):
        for child in node.json("fork", f"@s{number}", "-n", str(FORKS - 1))["children"]:
            node.call("exec", child["name"], "--", "true")
    print(f"{FORKS - 1} more forks of each snapshot answer: {time.monotonic() - begun:.1f} s")
    print(f"host memory of the parent and {FORKS * len(STEPS)} forks: {node.memory():.0f} MiB")
    # Reading a quarter of a GiB shows whether forks of different snapshots share it.
    for number in range(len(STEPS)):
        node.shell(f"first{number}", "dd if=/mnt/used of=/dev/null bs=1M count=256")
    print(f"the same after one fork of each snapshot has read the same 256 MiB: {node.memory():.0f} MiB")


def first(node: Node, images: Path) -> None:
    """The first fork of a guest that has just written 6 GiB, beside that of an idle guest."""
    for name, memory, words in [("idle", "256M", ""), ("full", "8G", "fp.fill=6144")]:
        node.boot(name, images / "tiny", memory, words)
        begun = time.monotonic()
        pause = node.json("fork", name, "--name", f"{name}-1")["pauseMs"]
        node.call("exec", f"{name}-1", "--", "true")
        print(f"first fork, {name}: answers after {time.monotonic() - begun:.2f} s, pause {pause:.1f} ms")
        node.remove_vms()


def writer(node: Node, images: Path) -> None:
    """A guest with 1 GiB in use writes 100 MiB/s, and is forked every two seconds."""
    node.boot("parent", images / "tiny", "2G", "fp.fill=1024 fp.rate=100")
    node.snapshot("parent", "start")
    forks, times = [], []
    for _ in range(11):
        time.sleep(2)
        begun = time.monotonic()
        forks.append(node.json("fork", "parent", "--name", "child", "--paused"))
        times.append(time.monotonic() - begun)
        node.call("vm", "rm", "--force", "child")
    copied = median(int(fork["capture"]["aheadBytes"]) for fork in forks[1:])
    pause = median(fork["pauseMs"] for fork in forks[1:])
    print(f"writer: fork {median(times[1:]):.2f} s, {copied / MIB:.0f} MiB copied, pause {pause:.1f} ms")


def history(node: Node, images: Path) -> None:
    """A guest takes a snapshot after each of 200 steps. Forks of some of them take turns."""
    node.boot("parent", images / "tiny", "1G")
    node.snapshot("parent", "s0")
    before = node.disk()
    for step in range(1, HISTORY + 1):
        # Some data stays, and some is replaced. Small files scatter the kernel's own changes.
        script = f"head -c 1000000 /dev/urandom >/dev/shm/{step}; head -c 5000000 /dev/zero | tr '\\0' x "
        node.shell("parent", script + f">/dev/shm/again{step % 7}; mkdir /root/{step}; cp -r /etc /root/{step}")
        node.call("snapshot", "create", "parent", f"s{step}")
    node.snapshot("parent", "last")
    print(f"history: {(node.disk() - before) / HISTORY:.1f} MiB per step, which writes 6 MB")
    times: dict[int, list[float]] = {step: [] for step in (0, 10, 50, 100, 150, HISTORY)}
    for _ in range(15):
        for step, all_times in times.items():
            time.sleep(0.3)
            all_times.append(node.json("fork", f"@s{step}", "--name", "child")["children"][0]["runningMs"])
            node.call("vm", "rm", "--force", "child")
    for step, all_times in times.items():
        ratio = median(all_times) / median(times[0])
        print(f"history: a fork of step {step} runs after {median(all_times):.1f} ms, {ratio:.2f} times the first")
    before = node.disk()
    for step in range(1, HISTORY):
        node.call("snapshot", "rm", f"s{step}")
    time.sleep(5)
    print(f"history: deleting all steps in between frees {before - node.disk():.0f} of {before:.0f} MiB")
