"""Replaces the tables of the page. Each stands between two marks, and the first one has the conditions of its run."""

import re
import sys
from collections import defaultdict

from .figures import table

END = "<!-- end -->"
SUMMARY = "conditions"
SEPARATOR = " | "


def replace(page: str, name: str, conditions: list[str], content: str) -> str:
    place = re.search(rf"<!-- bench\.sh {name} [^\n]*-->\n.*?{END}", page, re.DOTALL)
    if not place:
        sys.exit(f"the page has no place for this table; add the lines\n<!-- bench.sh {name} -->\n{END}")

    mark = SEPARATOR.join([name, *conditions])
    return f"{page[:place.start()]}<!-- bench.sh {mark} -->\n{content.strip()}\n{END}{page[place.end():]}"


def summarize(page: str) -> str:
    """Lists the conditions of all tables. After a whole run, that is one row."""
    names: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for mark in re.findall(r"<!-- bench\.sh (.*) -->", page):
        name, *conditions = mark.split(SEPARATOR)
        if conditions:
            names[tuple(conditions)].append(f"`{name}`")

    rows = [["All" if len(names) == 1 else ", ".join(some), *conditions] for conditions, some in names.items()]
    return replace(page, SUMMARY, [], table(["benchmarks", "binary", "machine", "month"], rows))
