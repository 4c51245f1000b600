"""Draws every row of the comparison as a panel of bars, in one SVG picture."""
import math
from html import escape

from .records import FIRST_WRITE_MIB, NEXT_WRITE_MIB, PEERS, TITLES
from .results import ROWS, Results, Row, Summary, advantage

# Lengths are in pixels.
COLUMNS, MARGIN, HEADER = 2, 20, 104
PANEL_WIDTH, PANEL_HEIGHT = 430, 94
LABEL_WIDTH, BAR_WIDTH, BAR_PITCH = 92, 234, 19
# A smaller ratio between two medians is called a tie.
TIE = 1.1
STYLE = """
text { font: 12px Helvetica, Arial, sans-serif; fill: #1f2328 }
.heading { font-size: 18px; font-weight: bold }
.title { font-size: 14px; font-weight: bold }
.note { fill: #59636e }
.better { fill: #0969da }
.worse { fill: #bc4c00 }
.verdict { font-weight: bold; text-anchor: end }
.fp { fill: #54aeff }
.msb, .smol { fill: #c1c8d0 }
path { stroke: #1f2328 }
"""


def text(x: float, y: float, words: str, style: str = "plain") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" class="{style}">{escape(words)}</text>'


def verdict(ratio: float) -> str:
    right = PANEL_WIDTH - 2 * MARGIN
    if ratio >= TIE:
        return text(right, 0, f"{ratio:.1f} times better", "verdict better")
    if ratio <= 1 / TIE:
        return text(right, 0, f"{1 / ratio:.1f} times worse", "verdict worse")
    return text(right, 0, f"about equal ({ratio:.2f})", "verdict note")


def bar(row: Row, product: str, summary: Summary, scale: float, y: int) -> list[str]:
    left = LABEL_WIDTH + summary.lowest * scale
    right = LABEL_WIDTH + summary.highest * scale
    return [
        f'<rect x="{LABEL_WIDTH}" y="{y - 11}" width="{summary.median * scale:.1f}" height="14" class="{product}"/>',
        f'<path d="M{left:.1f} {y - 4}H{right:.1f}"/>',
        text(right + 6, y, f"{row.number(summary.median)} {row.unit}"),
    ]


def panel(row: Row, summaries: dict[str, Summary]) -> list[str]:
    parts = [text(0, 0, row.title, "title")]
    if ratio := advantage(summaries):
        parts.append(verdict(ratio))

    scale = BAR_WIDTH / max((summary.highest for summary in summaries.values()), default=1)
    for line, product in enumerate(("fp", *PEERS), start=1):
        y = line * BAR_PITCH
        parts.append(text(0, y, TITLES[product]))
        if product in summaries:
            parts += bar(row, product, summaries[product], scale, y)
        else:
            parts.append(text(LABEL_WIDTH, y, "not measured", "note"))
    return parts


def draw(results: Results) -> str:
    width = MARGIN + COLUMNS * PANEL_WIDTH
    height = HEADER + math.ceil(len(ROWS) / COLUMNS) * PANEL_HEIGHT - MARGIN
    heading = f"Forks of a guest that writes {FIRST_WRITE_MIB} MiB, then {NEXT_WRITE_MIB} MiB before each step"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" viewBox="0 0 {width} {height}" role="img">',
        f"<title>{heading}</title>",
        f"<style>{STYLE}</style>",
        '<rect width="100%" height="100%" rx="6" fill="#fff"/>',
        text(MARGIN, 32, heading, "heading"),
        text(MARGIN, 52, f"Measured under {results.conditions()['accelerator']}."),
        text(MARGIN, 69, "Shorter is better. Bars are medians, lines span all values. Each panel has its own scale. "
             "Ratios compare Forky Pig with the best peer.", "note"),
    ]

    for index, row in enumerate(ROWS):
        x = MARGIN + index % COLUMNS * PANEL_WIDTH
        y = HEADER + index // COLUMNS * PANEL_HEIGHT
        parts += [f'<g transform="translate({x} {y})">', *panel(row, results.summaries(row.figure)), "</g>"]
    return "\n".join([*parts, "</svg>\n"])
