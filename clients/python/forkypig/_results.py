"""Results and errors."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from .v1 import errors_pb2, history_pb2, vm_pb2


class Output(bytes):
    """What a program has written."""

    @property
    def text(self) -> str:
        """The bytes as UTF-8. Invalid sequences are replaced."""
        return self.decode(errors="replace")


@dataclass(frozen=True)
class Result:
    """A program that has ended."""

    exit_code: int | None
    """As a shell reports it. None if the program did not run to its end: `error` says why."""
    stdout: Output
    stderr: Output
    error: str = ""
    truncated: bool = False
    """True if a map has dropped a part of the output."""
    refused: tuple[str, ...] = ()
    """If the program has failed: the connections that the VM's egress policy refused meanwhile."""


class Error(Exception):
    """A call failed. `reason` is a name from the API's `Reason`, such as NOT_FOUND, or else of gRPC's status code."""

    def __init__(self, message: str, reason: str = "WORK_FAILED", may_pass: bool = False) -> None:
        super().__init__(message)
        self.reason = reason
        self.may_pass = may_pass
        """True if the cluster has said that the same call may succeed later."""


class BuildError(Error):
    """A project cannot be built, or does not get healthy. The message has the end of the build's log."""


class ClusterError(Error):
    """In a trial of Harbor or Inspect: the cluster has failed, and the task has no part in it."""


class CommandError(Error):
    """A program did not exit with 0."""

    def __init__(self, result: Result) -> None:
        message = f"{result.error or f'exit code {result.exit_code}'}: {result.stderr.text[-2000:]}"
        super().__init__("\n".join([message, *result.refused]))
        self.result = result

    def __reduce__(self) -> tuple[type["CommandError"], tuple[Result]]:
        # A pool of `multiprocessing` hangs if it cannot rebuild the exception of a worker.
        return CommandError, (self.result,)


class ConflictError(Error):
    """An apply has conflicts. `result.written` says whether the other changes were made."""

    def __init__(self, result: history_pb2.ApplyResponse) -> None:
        paths = [change.path for change in result.changes if change.action == "conflict"]
        super().__init__(f"conflicts in {paths[:10]}{' and more' if paths[10:] else ''}", "CONFLICT")
        self.result = result

    def __reduce__(self) -> tuple[type["ConflictError"], tuple[history_pb2.ApplyResponse]]:
        return ConflictError, (self.result,)


def fork_error(child: vm_pb2.ForkedVm) -> Error:
    """A later agent may state a reason that is unknown here."""
    if not child.error_reason or child.error_reason not in errors_pb2.Reason.values():
        return Error(child.error)
    return Error(child.error, errors_pb2.Reason.Name(child.error_reason).removeprefix("REASON_"))


def fork_warnings(children: Sequence[vm_pb2.ForkedVm]) -> Iterator[str]:
    """Describes what `fpagent fork` reports about forks that run."""
    for step in dict.fromkeys(step for child in children for step in child.failed_steps):
        names = [child.name for child in children if step in child.failed_steps]
        yield f"a step has failed in {', '.join(names[:10])}{' and more' if names[10:] else ''}: {step}"
    # The two times are equal only if no guest agent was asked.
    if any(not child.failed_steps and child.ready_ms == child.running_ms for child in children):
        yield "no guest agent has answered, so forks may keep their parent's name, keys and random numbers"
