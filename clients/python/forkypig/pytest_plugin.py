"""The fixture `stack`: a fork of the project's running stack for each test. forkypig.toml describes the stack."""

import json
import math
import posixpath
import subprocess
import sys
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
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
_TIMER = pytest.StashKey[object]()
"""The settings of pytest-timeout, while its timer runs."""


class Printed(str):
    """The standard output of a program that has ended."""

    exit_code: int
    stderr: str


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
    _defaults: dict[str, str | None] = field(repr=False)

    def run(
        self, command: str | Sequence[str], *arguments: str, stdin: str | bytes = b"",
        env: Mapping[str, str] | None = None, cwd: str = "", user: str = "", timeout: float | None = None,
        check: bool = True, service: str = "",
    ) -> Printed:
        """Runs a command where `fpagent dev` would. With `check`, raises CalledProcessError unless it exits with 0.

        As in `Vm.run`, a single string is for the shell. The words of a program are a list, or several arguments.
        """
        if isinstance(command, str):
            command = [command] if arguments else ["sh", "-c", command]

        # Another service has the project elsewhere, if at all.
        defaults = self._defaults if service in ("", self._defaults["service"]) else {"service": service}
        options = defaults | {"cwd": posixpath.join(defaults.get("cwd") or "", cwd) if cwd else defaults.get("cwd")}
        options |= {"user": user or defaults.get("user"), "timeout": timeout and f"{math.ceil(timeout * 1000)}ms" or ""}
        words = [f"--{name}={value}" for name, value in options.items() if value]
        words += [f"--env={name}={value}" for name, value in (env or {}).items()]

        data = stdin.encode() if isinstance(stdin, str) else stdin
        program = [_program.find(), "exec", self.vm, *words, *(["-i"] if data else []), "--", *command, *arguments]
        done = subprocess.run(program, input=data, capture_output=True, check=False)
        printed = Printed(done.stdout.decode(errors="replace"))
        printed.exit_code, printed.stderr = done.returncode, done.stderr.decode(errors="replace")
        sys.stderr.write(printed.stderr)
        if check and done.returncode:
            raise subprocess.CalledProcessError(done.returncode, [*command, *arguments], printed, printed.stderr)
        return printed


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

    # The machine ends at the first line of input. It outlives this fixture, because a teardown can still fail.
    request.node.stash[_PROCESS] = process
    assert process.stdout
    with _without_timeout(request.node):
        line = process.stdout.readline()
    if not line:
        pytest.fail("fpagent could not start the stack; its output says why", pytrace=False)
    found = json.loads(line)
    snapshots[directory] = found["snapshot"]
    request.node.stash[_ADVICE] = found["advice"]

    ports = {int(port): local for port, local in found["ports"].items()}
    defaults = {name: found[name] for name in ("cwd", "service", "user")}
    return Stack(found["vm"], found["url"], ports, found["proxy"], found["base_url"], defaults)


@contextmanager
def _without_timeout(item: pytest.Item) -> Iterator[None]:
    """Stops the timer of pytest-timeout, and then starts it anew. A build or a full cluster is no fault of a test."""
    if settings := item.stash.get(_TIMER, None):
        item.ihook.pytest_timeout_cancel_timer(item=item)
    yield
    if settings:
        item.ihook.pytest_timeout_set_timer(item=item, settings=settings)


@pytest.hookimpl(optionalhook=True, tryfirst=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: object) -> None:
    item.stash[_TIMER] = settings


@pytest.hookimpl(optionalhook=True, tryfirst=True)
def pytest_timeout_cancel_timer(item: pytest.Item) -> None:
    item.stash[_TIMER] = None


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Says in the report of a failed test how to open its machine. After the last report, deletes or keeps that."""
    report = yield
    if report.failed and _ADVICE in item.stash:
        item.stash[_HAS_FAILED] = True
        report.sections.append(("stack", item.stash[_ADVICE]))
    if report.when == "teardown" and _PROCESS in item.stash:
        # The input may never end, because a process that the test has forked has the pipe too.
        item.stash[_PROCESS].communicate("keep\n" if _HAS_FAILED in item.stash else "delete\n")
        # A plugin may run the test again.
        del item.stash[_PROCESS]
    return report
