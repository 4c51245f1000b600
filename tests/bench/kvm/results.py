"""The saved passes, and the rows of the comparison that both `report` and `chart` show."""
import json
import statistics
from dataclasses import dataclass
from pathlib import Path

from .records import FILL_MIB, NEXT_WRITE_MIB, PEERS, TITLES, Record


@dataclass(frozen=True)
class Row:
    """A figure of the comparison. Less is better in all figures."""

    figure: str
    title: str
    unit: str = "ms"

    def number(self, value: float) -> str:
        return f"{value * 1000 if self.unit == 'ms' else value:,.0f}"


ROWS = (
    Row("first_fork", "First fork answers"),
    Row("next_fork", "Next fork answers"),
    Row("busy_fork", "Fork of a busy parent answers"),
    Row("copy_read", f"Fork reads its newest {NEXT_WRITE_MIB} MiB"),
    Row("copy_fill", f"Fork fills {FILL_MIB} MiB"),
    Row("python_fork", "Warm NumPy answers in a fork"),
    Row("longest_stop", "Busy parent's longest stop"),
    Row("longest_stop_unqueued", "That stop without queueing"),
    Row("forks_memory", "Host memory of three forks", "MiB"),
    Row("resting_memory", "Host memory at rest", "MiB"),
    Row("next_snapshot", "Next snapshot is on disk"),
    Row("next_snapshot_disk", "Size of the next snapshot", "MiB"),
)


@dataclass(frozen=True)
class Summary:
    """The values of one figure in all passes of one product."""

    median: float
    lowest: float
    highest: float


def advantage(summaries: dict[str, Summary]) -> float | None:
    """Returns the best peer's median divided by Forky Pig's, if both are known."""
    peers = [summary.median for product, summary in summaries.items() if product in PEERS]
    if not peers or "fp" not in summaries or summaries["fp"].median <= 0:
        return None
    return min(peers) / summaries["fp"].median


class Results:
    """The passes that deploy/bench/kvm.sh has saved in `folder`, oldest first."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        paths = sorted(folder.glob("*.json"), key=lambda path: path.stat().st_mtime)
        self.passes: list[Record] = [json.loads(path.read_text()) for path in paths]

    def titles(self) -> dict[str, str]:
        """The products to show. An earlier release is only measured on request."""
        return {product: title for product, title in TITLES.items() if product != "old" or self.passes_of(product)}

    def summaries(self, figure: str) -> dict[str, Summary]:
        """Summarizes a figure for each product that has it."""
        summaries = {}
        for product in TITLES:
            values = [value for one in self.passes_of(product) for value in one["figures"].get(figure, [])]
            if values:
                summaries[product] = Summary(statistics.median(values), min(values), max(values))
        return summaries

    def passes_of(self, product: str) -> list[Record]:
        return [one for one in self.passes if one["product"] == product]

    def count_failures(self, product: str) -> int:
        return len(list(self.folder.glob(f"{product}-*.failed")))

    def conditions(self) -> dict[str, str]:
        """Returns the hosts' descriptions. A condition that differs between passes has all its values."""
        return {name: "; ".join(dict.fromkeys(one["conditions"][name] for one in self.passes))
                for name in self.passes[0]["conditions"]}
