"""With --table, compares the table in docs/e2b.md with the results of the tests. FP_WRITE_DOCS=1 writes it.

A test's docstring is its row. The TypeScript test of the same name fills the last column.
"""

import os
from collections import defaultdict

import pytest

from support import REPOSITORY

HEAD = "| calls | Python | async | TypeScript |\n|---|---|---|---|\n"
rows, passed = {}, defaultdict(set)


def pytest_addoption(parser):
    parser.addoption("--table", action="store_true", help="check the table in docs/e2b.md")


def pytest_runtest_makereport(item, call):
    if call.when == "call" and call.excinfo is None and "flavour" in item.fixturenames:
        name = item.originalname.removeprefix("test_")
        rows[name] = " ".join(item.function.__doc__.split())
        passed[name].add(item.funcargs["flavour"])


def pytest_sessionfinish(session):
    if not session.config.getoption("table") or session.testsfailed:
        return
    page = REPOSITORY / "docs/e2b.md"
    text = page.read_text().partition(HEAD)[0] + HEAD
    for name, calls in rows.items():
        result = "refused" if name.startswith("unsupported") else "works"
        cells = [result if client in passed[name] else "-" for client in ("sync", "async", "typescript")]
        text += f"| {calls} | {' | '.join(cells)} |\n"
    if "FP_WRITE_DOCS" in os.environ:
        page.write_text(text)
    if page.read_text() != text:
        pytest.exit("docs/e2b.md is out of date: run this test with FP_WRITE_DOCS=1", 1)
