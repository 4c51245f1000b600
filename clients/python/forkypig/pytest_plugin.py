"""The fixture `stack`: a fork of the project's running stack for each test. forkypig.toml describes the stack."""

import json
import subprocess
from collections.abc import Generator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from . import _program
from ._results import Error

_SNAPSHOTS = pytest.StashKey[dict[Path, str]]()
"""Each directory's tests keep the files with which the first of them ran."""
_PROCESS = pytest.StashKey[subprocess.Popen[str]]()
_ADVICE = pytest.StashKey[str]()
_HAS_FAILED = pytest.StashKey[bool]()


@dataclass(frozen=True)
class Stack:
    """The machine of one test."""

    vm: str
    """Its name."""
    url: str
    """The first of its `ports`, as http://127.0.0.1:PORT."""
    ports: dict[int, int]
    """The port on 127.0.0.1 for each port of the machine."""
    proxy: str
    """A SOCKS proxy through which a browser sees the machine's own localhost."""
    base_url: str
    """The first of its `ports`, for such a browser."""
    _exec: list[str] = field(repr=False)

    def run(self, *command: str) -> str:
        """Runs a program in the machine, and returns its output. Raises CalledProcessError if it fails."""
        return subprocess.check_output([_program.find(), *self._exec, *command], text=True)


@pytest.fixture
def stack(request: pytest.FixtureRequest) -> Stack:
    """A fork of the running stack, with the worktree's files. That of a failed test is kept for an hour."""
    directory = request.path.parent
    snapshots = request.config.stash.setdefault(_SNAPSHOTS, {})
    try:
        words = [_program.find(), "dev", "--stack", *filter(None, [snapshots.get(directory)])]
        process = subprocess.Popen(words, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    except (Error, OSError) as error:
        pytest.exit(f"the fixture `stack` cannot start fpagent: {error}", 1)

    # The machine ends with the program's input. It outlives this fixture, because a teardown can still fail.
    request.node.stash[_PROCESS] = process
    assert process.stdout
    if not (line := process.stdout.readline()):
        pytest.fail("fpagent could not start the stack; its output says why", pytrace=False)
    found = json.loads(line)
    snapshots[directory] = found["snapshot"]
    request.node.stash[_ADVICE] = found["advice"]

    ports = {int(port): local for port, local in found["ports"].items()}
    return Stack(found["vm"], found["url"], ports, found["proxy"], found["base_url"], found["exec"])


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Says in the report of a failed test how to open its machine. After the last report, deletes or keeps that."""
    report = yield
    if report.failed and _ADVICE in item.stash:
        item.stash[_HAS_FAILED] = True
        report.sections.append(("stack", item.stash[_ADVICE]))
    if report.when == "teardown" and _PROCESS in item.stash:
        item.stash[_PROCESS].communicate("keep\n" if _HAS_FAILED in item.stash else "")
        # A plugin may run the test again.
        del item.stash[_PROCESS]
    return report
