"""Records each case beside the Rust test that runs it. deploy/results.sh describes the records.

No case is skipped, because its Rust test may check what all cases have left behind.
"""

import os
import time
from collections.abc import Generator

import pytest

_TEST = os.environ.get("FP_RESULTS_TEST")
_FILE = os.environ.get("FP_RESULTS_FILE", "")
_KEY = os.environ.get("FP_RESULTS_KEY", "")
_REPORTS = pytest.StashKey[list[pytest.TestReport]]()


def _name(item: pytest.Item) -> str:
    return f"{_TEST} > {' '.join(item.nodeid.split())}"


def _record(item: pytest.Item, outcome: str, seconds: float = 0) -> None:
    fields = [str(time.time_ns() // 1000), outcome, f"{seconds:.1f}", _KEY, _name(item)]
    with open(_FILE, "a") as file:
        file.write("\t".join(fields) + "\n")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items if _TEST else []:
        _record(item, "open")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    reports = item.stash.setdefault(_REPORTS, [])
    reports.append(report)
    if _TEST and report.when == "teardown" and not any(one.skipped for one in reports):
        outcome = "failed" if any(one.failed for one in reports) else "passed"
        _record(item, outcome, sum(one.duration for one in reports))
    return report
