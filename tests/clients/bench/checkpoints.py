"""What checkpoints cost a Debian sandbox: the time of a command, of a diff and of a late step, and disk space."""

import sys
import time
from collections.abc import Callable
from statistics import median

import forkypig
from e2b import Sandbox

from bench.cluster import MIB, disk_mib, make_template
from page.figures import report
from support import fp, use_new_key

STEPS = 400 if "--quick" in sys.argv else 2000
COMMAND = "head -c 20000 /dev/urandom >file-$((RANDOM % 100))"


def seconds(work: Callable[[], object]) -> float:
    begun = time.perf_counter()
    work()
    return time.perf_counter() - begun


def compare(
    what: str, ours: Callable[[], float], beside: str, baseline: Callable[[], float], count: int, pause: float,
) -> None:
    """Measures both in turns, so that a change of the host's speed affects them alike."""
    times: tuple[list[float], list[float]] = ([], [])
    for _ in range(count):
        for samples, measure in zip(times, (ours, baseline), strict=True):
            time.sleep(pause)
            samples.append(measure())
    report(what, median(times[0]), "s", median(times[1]), beside)


def create(checkpoints: str) -> Sandbox:
    sandbox = Sandbox.create("base", timeout=7200, metadata={"forkypig.checkpoints": checkpoints})
    # ext4 writes a replaced file to disk at once, but not a new one. A command must do the same work at any age.
    sandbox.commands.run("for number in {0..99}; do echo >file-$number; done; sync")
    return sandbox


def command(sandbox: Sandbox) -> float:
    return seconds(lambda: sandbox.commands.run(COMMAND))


def whole_step(sandbox: Sandbox) -> float:
    """Each of several commands in a row waits for the checkpoint of the one before."""
    command(sandbox)
    return sum(command(sandbox) for _ in range(10)) / 10


def first_command(snapshot: forkypig.Snapshot) -> float:
    begun = time.perf_counter()
    with snapshot.fork(checkpoints=False)[0] as fork:
        fork.run(["true"])
        return time.perf_counter() - begun


def main() -> None:
    use_new_key()
    make_template("debian", "512M")
    # A sandbox on the gateway's own node would answer sooner than the others.
    for node in ("node1", "node3"):
        fp("node", "cordon", node)
    plain, work = create("false"), create("true")
    vm = forkypig.Cluster().vm(work.sandbox_id)
    empty = disk_mib()

    compare("A command each second", lambda: command(work), "without checkpoints", lambda: command(plain), 40, 0.5)
    steps = iter(range(30))
    compare("The diff of a step", lambda: seconds(vm.step(next(steps)).diff),
            "a fork and its first command", lambda: first_command(vm.step(next(steps))), 10, 1)

    for _ in range(STEPS):
        command(work)
    used = disk_mib() - empty
    fresh = create("true")
    compare(f"A command and its checkpoint after {STEPS:,} steps", lambda: whole_step(work),
            "a new sandbox", lambda: whole_step(fresh), 7, 3)

    history = vm.log()
    report(f"Disk space after {STEPS:,} steps", used, "MiB", history.checkpoints.max_bytes / MIB, "the limit")
    count = sum(1 for step in history.steps if step.snapshot and step.command)
    print(f"{count} checkpoints count as {history.checkpoint_bytes / MIB:,.0f} MiB")


main()
