"""Writes the saved passes as Markdown tables and as a chart."""
import argparse
import sys
from pathlib import Path

from page.figures import table

from . import chart
from .records import FIRST_WRITE_MIB, NEXT_WRITE_MIB, TITLES
from .results import ROWS, Results, Row, Summary, advantage


def cell(row: Row, summary: Summary | None) -> str:
    if summary is None:
        return "-"
    if row.number(summary.lowest) == row.number(summary.highest):
        return row.number(summary.median)
    return f"{row.number(summary.median)} ({row.number(summary.lowest)} to {row.number(summary.highest)})"


def comparison(results: Results) -> str:
    rows = []
    for row in ROWS:
        summaries = results.summaries(row.figure)
        ratio = advantage(summaries)
        cells = [cell(row, summaries.get(product)) for product in results.titles()]
        rows.append([f"{row.title}, {row.unit}", *cells, "-" if ratio is None else f"{ratio:.2f}"])
    return table(["median (range)", *results.titles().values(), f"best peer / {TITLES['fp']}"], rows)


def guest_speed(results: Results) -> str:
    writes = (Row("first_write", f"The parent writes its first {FIRST_WRITE_MIB} MiB"),
              Row("next_write", f"It writes {NEXT_WRITE_MIB} MiB after a fork"))
    rows = []
    for write in writes:
        for row in (write, Row(f"{write.figure}_pf_taken", write.title, "page faults")):
            summaries = results.summaries(row.figure)
            cells = [cell(row, summaries.get(product)) for product in results.titles()]
            rows.append([f"{row.title}, {row.unit}", *cells])
    return table(["median (range)", *results.titles().values()], rows)


def count_passes(results: Results) -> str:
    counts = []
    for product, title in results.titles().items():
        failed = results.count_failures(product)
        counts.append(f"{title} {len(results.passes_of(product))}" + (f" (and {failed} that failed)" if failed else ""))
    return ", ".join(counts)


def describe(results: Results, more_conditions: dict[str, str]) -> str:
    conditions = {**results.conditions(), **more_conditions, "passes": count_passes(results)}
    return "\n".join(["```", *(f"{name:12} {value}" for name, value in conditions.items()), "```\n"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path, help="folder that has the passes in kvm/, and gets kvm.md and kvm.svg")
    parser.add_argument("--condition", nargs=2, action="append", default=[], metavar=("NAME", "VALUE"),
                        help="a condition that the measuring host does not know")
    arguments = parser.parse_args()
    results = Results(arguments.out / "kvm")
    if not results.passes:
        sys.exit(f"no pass has finished: see the logs in {results.folder}")

    tables = "\n\n".join([comparison(results), guest_speed(results), describe(results, dict(arguments.condition))])
    picture = chart.draw(results)
    print(tables, end="", flush=True)
    (arguments.out / "kvm.md").write_text(tables)
    (arguments.out / "kvm.svg").write_text(picture)
    print(f"wrote kvm.md and kvm.svg in {arguments.out}", file=sys.stderr)


if __name__ == "__main__":
    main()
