"""The result of a benchmark. It prints one line for each figure, and `deploy/bench.sh` makes a table of them."""

import json
from dataclasses import asdict, dataclass

PREFIX = "figure "


@dataclass(frozen=True)
class Figure:
    """A measured value, beside a baseline of the same run and with the same unit."""

    what: str
    value: float
    unit: str
    baseline: float
    beside: str
    """What the baseline has measured."""

    def row(self) -> list[str]:
        return [
            self.what, quantity(self.value, self.unit), self.beside, quantity(self.baseline, self.unit),
            number(self.value / self.baseline),
        ]


def report(what: str, value: float, unit: str, baseline: float, beside: str) -> None:
    print(PREFIX + json.dumps(asdict(Figure(what, value, unit, baseline, beside))), flush=True)


def parse(line: str) -> Figure | None:
    return Figure(**json.loads(line.removeprefix(PREFIX))) if line.startswith(PREFIX) else None


def number(value: float) -> str:
    """Keeps two significant digits, and all digits before the point."""
    return f"{value:,.0f}" if value >= 9.95 or value == 0 else f"{value:#.2g}"


def quantity(value: float, unit: str) -> str:
    if unit == "s" and value < 0.9995:
        return f"{number(value * 1000)} ms"
    return f"{number(value)} {unit}" if unit else f"{value:,.0f}"


def table(header: list[str], rows: list[list[str]]) -> str:
    lines = [f"| {' | '.join(cells)} |" for cells in (header, *rows)]
    return "\n".join([lines[0], "|---" * len(header) + "|", *lines[1:]])
