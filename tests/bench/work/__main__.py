"""Runs scenarios, each with an agent of its own."""

import argparse
from pathlib import Path

from . import scenarios
from .node import running

SCENARIOS = {one.__name__: one for one in (scenarios.job, scenarios.first, scenarios.writer, scenarios.history)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("fpagent", type=Path)
    parser.add_argument("images", type=Path, help="the folder with the images tiny and debian")
    parser.add_argument("out", type=Path, help="the folder for the agent's log")
    parser.add_argument("--only", choices=SCENARIOS, action="append")
    options = parser.parse_args()
    for name in options.only or SCENARIOS:
        with running(options.fpagent, options.out) as node:
            SCENARIOS[name](node, options.images)


main()
