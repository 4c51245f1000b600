"""The steps of `deploy/bench.sh` before and after a benchmark."""

import argparse
import sys
import time
from pathlib import Path

from . import figures, machine, sections


def collect(file: Path) -> None:
    """Passes a benchmark's output on, and prints and saves its figures as a table."""
    rows = []
    for line in sys.stdin:
        if figure := figures.parse(line):
            rows.append(figure.row())
        else:
            print(line, end="", flush=True)

    if rows:
        table = figures.table(["what", "measured", "compared with", "baseline", "ratio"], rows)
        print(table)
        file.write_text(table + "\n")


def publish(page: Path, results: Path, program: str, description: str) -> None:
    month = time.strftime("%Y-%m", time.gmtime(results.stat().st_mtime))
    text = sections.replace(page.read_text(), results.stem, [program, description, month], results.read_text())
    page.write_text(sections.summarize(text))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    steps = parser.add_subparsers(dest="step", required=True)
    steps.add_parser("describe")
    steps.add_parser("wait-until-idle")
    steps.add_parser("collect").add_argument("file", type=Path)
    publishing = steps.add_parser("publish")
    for name, kind in ("page", Path), ("results", Path), ("program", str), ("description", str):
        publishing.add_argument(name, type=kind)
    options = parser.parse_args()

    match options.step:
        case "describe":
            print(machine.describe())
        case "wait-until-idle":
            machine.wait_until_idle()
        case "collect":
            collect(options.file)
        case "publish":
            publish(options.page, options.results, options.program, options.description)


main()
