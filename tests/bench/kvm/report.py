"""Prints the records of `measure` as Markdown tables: medians, and ratios to the peers."""
import argparse
import json
import statistics
import sys
from dataclasses import dataclass
from pathlib import Path

from . import records
from .records import FIRST_WRITE_MIB, NEXT_WRITE_MIB, TITLES, Figures, Record

PEERS = ("msb", "smol")


@dataclass(frozen=True)
class Row:
    """A figure of the comparison. Less is better in all figures."""

    figure: str
    title: str
    peers: tuple[str, ...] = PEERS
    decimals: int = 2


ROWS = (
    Row("first_fork", "first fork, until the copy answers, s"),
    Row("next_fork", "next fork, until the copy answers, s"),
    Row("longest_stop", "the parent's longest stop, s"),
    Row("copy_read", f"the copy reads its newest {NEXT_WRITE_MIB} MiB, s"),
    Row("forks_memory", "three forks: host memory with page cache, MiB", decimals=0),
    Row("next_snapshot", "next snapshot, until it is on disk, s", peers=("msb",)),
    Row("next_snapshot_disk", "next snapshot, MiB", peers=("msb",), decimals=0),
)


def medians(passes: list[Record]) -> dict[str, dict[str, float]]:
    """Returns the median of each figure over all passes, by product and figure."""
    values: dict[str, Figures] = {product: {} for product in TITLES}
    for one in passes:
        for figure, measured in one["figures"].items():
            values[one["product"]].setdefault(figure, []).extend(measured)
    return {product: {figure: statistics.median(measured) for figure, measured in figures.items()}
            for product, figures in values.items()}


def number(value: float | None, decimals: int) -> str:
    return "-" if value is None else f"{value:,.{decimals}f}"


def table(header: list[str], rows: list[list[str]]) -> str:
    lines = [f"| {' | '.join(cells)} |" for cells in (header, *rows)]
    return "\n".join([lines[0], "|---" * len(header) + "|", *lines[1:]])


def comparison(results: dict[str, dict[str, float]]) -> str:
    rows = []
    for row in ROWS:
        values = {product: figures[row.figure] for product, figures in results.items() if row.figure in figures}
        ours = values.get("fp")
        ratios = {peer: values[peer] / ours for peer in row.peers if peer in values and ours is not None and ours > 0}
        rows.append([row.title, *(number(values.get(product), row.decimals) for product in TITLES),
                     *(number(ratios.get(peer), 2) for peer in PEERS)])
    ratio_titles = [f"{TITLES[peer]} / {TITLES['fp']}" for peer in PEERS]
    return table(["median", *TITLES.values(), *ratio_titles], rows)


def guest_speed(ours: dict[str, float]) -> str:
    counters = ("pf_taken", "pf_fixed", "pages_2m", "pages_4k")
    writes = {"first_write": f"the first {FIRST_WRITE_MIB} MiB", "next_write": f"{NEXT_WRITE_MIB} MiB after a fork"}
    rows = [[title, number(ours[figure], 2), *(number(ours[f"{figure}_{name}"], 0) for name in counters)]
            for figure, title in writes.items()]
    return table([f"{TITLES['fp']}'s parent writes", "seconds", *(f"`{name}`" for name in counters)], rows)


def count_passes(passes: list[Record], failures: list[Record]) -> str:
    counts = []
    for product, title in TITLES.items():
        finished, failed = (sum(one["product"] == product for one in some) for some in (passes, failures))
        if finished or failed:
            counts.append(f"{title} {finished}" + (f" (and {failed} that failed)" if failed else ""))
    return ", ".join(counts)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("log", type=Path, help="the output of `measure`")
    parser.add_argument("--json", type=Path, help="also write the conditions and all measured values to this file")
    parser.add_argument("--condition", nargs=2, action="append", default=[], metavar=("NAME", "VALUE"),
                        help="a condition that the measuring host does not know")
    arguments = parser.parse_args()
    found = records.parse(arguments.log.read_text(errors="replace"))
    hosts, passes, failures = ([one for one in found if one["kind"] == kind]
                               for kind in ("conditions", "pass", "failure"))
    if not passes:
        sys.exit(f"no pass has finished: see {arguments.log}")

    conditions = {**hosts[0]["conditions"], **dict(arguments.condition), "passes": count_passes(passes, failures)}
    if arguments.json:
        arguments.json.write_text(json.dumps({"conditions": conditions, "passes": passes}, indent=2) + "\n")
    results = medians(passes)
    print(comparison(results), end="\n\n")
    if results["fp"]:
        print(guest_speed(results["fp"]), end="\n\n")
    print("```", *(f"{name:12} {value}" for name, value in conditions.items()), "```", sep="\n")


if __name__ == "__main__":
    main()
