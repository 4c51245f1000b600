"""Runs the passes on a host with KVM, as root, and prints their records. deploy/bench/kvm.sh starts this program."""
import argparse
import multiprocessing
import os
import shutil
import sys
import time
from pathlib import Path

from . import host, kernel, processes, records
from .products import PRODUCTS
from .scenario import Pass

# Both peers have fixed time limits, which they can exceed on a slow host. Forky Pig gets no second attempt.
PEER_ATTEMPTS = 2


def measure_pass(name: str, inputs: Path, home: Path) -> None:
    os.environ["HOME"] = str(home)
    processes.adopt_orphans()
    start = time.monotonic()
    try:
        one = Pass(PRODUCTS[name](inputs, home))
        one.measure()
        records.emit("pass", product=name, seconds=round(time.monotonic() - start), figures=one.figures)
    finally:
        processes.kill_descendants()


def attempt_pass(name: str, inputs: Path) -> bool:
    """Runs a pass in a process of its own, so that it inherits nothing from other passes. Returns True on success."""
    home = inputs / "home"
    home.mkdir()
    host.reset_memory()
    process = multiprocessing.get_context("fork").Process(target=measure_pass, args=(name, inputs, home))
    process.start()
    process.join()
    if process.exitcode != 0:
        records.emit("failure", product=name)
        for log in home.rglob("*.log"):
            if log.is_file() and "rootfs" not in str(log):
                print(f"--- {log}\n{log.read_text(errors='replace')[-2000:]}", flush=True)
    shutil.rmtree(home)
    return process.exitcode == 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("inputs", type=Path, help="folder with the programs and images")
    parser.add_argument("passes", type=int, help="number of passes with each product")
    parser.add_argument("products", nargs="+", choices=PRODUCTS)
    arguments = parser.parse_args()
    inputs, names = arguments.inputs.resolve(), arguments.products

    kernel.mount_file_systems()
    records.emit("conditions", conditions=host.describe(inputs))
    status = 0
    for number in range(arguments.passes):
        # The order changes, because a host may become slower or faster.
        first = number % len(names)
        for name in names[first:] + names[:first]:
            print(f"==> {records.TITLES[name]}, pass {number + 1} of {arguments.passes}", flush=True)
            if not any(attempt_pass(name, inputs) for _ in range(1 if name == "fp" else PEER_ATTEMPTS)):
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
