"""Runs the scenarios of a benchmark, each with an agent of its own."""

import argparse
from pathlib import Path

from . import busy, copies, forks, images, network, volumes
from .node import NO_READY_FORKS, running

BENCHMARKS = {
    "forks": [forks.idle],
    "copies": [copies.tiny, copies.debian],
    "work": [busy.job, busy.first, busy.writer, busy.history],
    "images": [images.tasks],
    "volumes": [volumes.files],
    "network": [network.transfers],
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("benchmark", choices=BENCHMARKS)
    parser.add_argument("fpagent", type=Path)
    parser.add_argument("images", type=Path, help="the folder with the images tiny, debian and container")
    parser.add_argument("out", type=Path, help="the folder for the agent's log")
    parser.add_argument("--only", metavar="SCENARIO", action="append")
    options = parser.parse_args()

    scenarios = {scenario.__name__: scenario for scenario in BENCHMARKS[options.benchmark]}
    if not set(options.only or ()) <= set(scenarios):
        parser.error(f"choose the scenario from {', '.join(scenarios)}")
    # The manual's first table shows the default settings.
    settings = () if options.benchmark == "copies" else NO_READY_FORKS
    for name in options.only or scenarios:
        with running(options.fpagent, options.out, options=settings) as node:
            scenarios[name](node, options.images)


main()
