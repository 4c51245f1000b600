"""Searches for an order of steps that cannot be undone. After a dead end, a snapshot sets the machine back."""

from contextlib import ExitStack

import forkypig

# Only one order works, and a step that comes too early damages the data.
STEPS = {
    "compress": "gzip data",
    "convert": "tr , ';' <data >new && mv new data",
    "extract": "cut -s -d ';' -f 2 data >new; mv new data; test -s data",
}


def search(vm: forkypig.Vm, done: list[str], cleanup: ExitStack) -> list[str] | None:
    """Returns a complete order that begins with `done`, or None with the VM as it was."""
    remaining = [step for step in STEPS if step not in done]
    if not remaining:
        return done

    checkpoint = cleanup.enter_context(vm.snapshot("-".join(["search", *done]), ttl=600))
    for step in remaining:
        succeeded = vm.run(STEPS[step], cwd="/root", check=False).exit_code == 0
        print(f"{'  ' * len(done)}{step}: {'ok' if succeeded else 'failed'}")
        if succeeded and (order := search(vm, [*done, step], cleanup)):
            return order
        vm.reset(checkpoint)
    return None


def main() -> None:
    # Snapshots that are in use cannot be deleted, so the VM goes first, then the checkpoints from the newest on.
    with forkypig.Cluster() as cluster, ExitStack() as cleanup, cluster.create("search", image="tiny", ttl=600) as vm:
        vm.write("/root/data", "1,pig\n")
        order = search(vm, [], cleanup)
        if order is None:
            raise SystemExit("no order works")
        print(f"{', '.join(order)}: {vm.run('zcat /root/data.gz').stdout.text.strip()}")


if __name__ == "__main__":
    main()
