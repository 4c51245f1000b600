"""What checkpoints cost a Debian sandbox: the time of a command, of a diff and of a late step, and disk space."""

import sys
import time
from collections.abc import Callable
from statistics import median

import forkypig
from e2b import Sandbox

from bench.cluster import MIB, disk_mib, make_template
from support import use_new_key

STEPS = 400 if "--quick" in sys.argv else 2000
COMMAND = "head -c 20000 /dev/urandom >file-$((RANDOM % 100))"


def ms(work: Callable[[], object]) -> float:
    begun = time.perf_counter()
    work()
    return (time.perf_counter() - begun) * 1000


def compare(title: str, ours: Callable[[], float], baseline: Callable[[], float], count: int, pause: float) -> None:
    """Measures both in turns, so that a change of the host's speed affects them alike."""
    times: tuple[list[float], list[float]] = ([], [])
    for _ in range(count):
        for samples, measure in zip(times, (ours, baseline), strict=True):
            time.sleep(pause)
            samples.append(measure())
    first, second = map(median, times)
    print(f"| {title} | {first:.0f} ms | {second:.0f} ms | {first / second:.2f} |")


def create(checkpoints: str) -> Sandbox:
    return Sandbox.create("base", timeout=7200, metadata={"forkypig.checkpoints": checkpoints})


def command(sandbox: Sandbox) -> float:
    return ms(lambda: sandbox.commands.run(COMMAND))


def whole_step(sandbox: Sandbox) -> float:
    """Each of several commands in a row waits for the checkpoint of the one before."""
    command(sandbox)
    return sum(command(sandbox) for _ in range(10)) / 10


def first_command(snapshot: forkypig.Snapshot) -> float:
    begun = time.perf_counter()
    with snapshot.fork(checkpoints=False)[0] as fork:
        fork.run(["true"])
        return (time.perf_counter() - begun) * 1000


def main() -> None:
    use_new_key()
    make_template("debian", "512M")
    plain, work = create("false"), create("true")
    vm = forkypig.Cluster().vm(work.sandbox_id)
    empty = disk_mib()

    print("| | measured | baseline | ratio |\n|---|---|---|---|")
    compare("A command each second, beside no checkpoints", lambda: command(work), lambda: command(plain), 40, 0.5)
    steps = iter(range(30))
    compare("The diff of a step, beside a fork and its first command", lambda: ms(vm.step(next(steps)).diff),
            lambda: first_command(vm.step(next(steps))), 10, 1)

    for _ in range(STEPS):
        command(work)
    used = disk_mib() - empty
    history = vm.log()
    fresh = create("true")
    compare(f"A step with its checkpoint after {STEPS:,} steps, beside the first ones", lambda: whole_step(work),
            lambda: whole_step(fresh), 7, 3)

    count = sum(1 for step in history.steps if step.snapshot and step.command)
    print(f"\nAfter {STEPS:,} steps, {count} checkpoints count as {history.checkpoint_bytes / MIB:,.0f} MiB of the allowed "
          f"{history.checkpoints.max_bytes / MIB:,.0f} MiB. The data directories have grown by {used:,.0f} MiB.")


main()
