"""Runs one pass on a host with KVM, as root, and prints its record. deploy/bench/kvm.sh starts this program."""
import argparse
import os
import shutil
from pathlib import Path

from . import host, kernel, processes, records
from .products import PRODUCTS
from .scenario import Pass


def print_logs(home: Path) -> None:
    for log in home.rglob("*.log"):
        if log.is_file() and "rootfs" not in str(log):
            print(f"--- {log}\n{log.read_text(errors='replace')[-4000:]}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("inputs", type=Path, help="folder with the programs and images")
    parser.add_argument("product", choices=PRODUCTS)
    arguments = parser.parse_args()
    inputs = arguments.inputs.resolve()

    home = inputs / "home"
    home.mkdir()
    os.environ["HOME"] = str(home)
    processes.adopt_orphans()
    kernel.mount_file_systems()
    conditions = host.describe(inputs)
    host.reset_memory()

    try:
        one = Pass(PRODUCTS[arguments.product](inputs, home))
        one.measure()
        records.emit(product=arguments.product, conditions=conditions, figures=one.figures)
    except Exception:
        print_logs(home)
        raise
    finally:
        processes.kill_descendants()
        shutil.rmtree(home)


if __name__ == "__main__":
    main()
