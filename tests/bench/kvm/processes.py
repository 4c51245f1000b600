"""Runs commands, and finds the processes that a product has started."""
import contextlib
import ctypes
import os
import signal
import subprocess
from pathlib import Path

# Seconds that one command may take.
TIMEOUT = 300
PR_SET_CHILD_SUBREAPER = 36


def run(*command: object) -> str:
    """Returns the command's output. Raises an error with the end of its messages if it fails."""
    words = [str(word) for word in command]
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(words)[:200]} ended with {done.returncode}: {done.stderr[-1500:]}")
    return done.stdout


def adopt_orphans() -> None:
    """Keeps processes that detach themselves, as VMs do, among the descendants of this process."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "cannot become a subreaper")


def descendants() -> list[int]:
    """Returns the ids of all processes below this one."""
    children: dict[int, list[int]] = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            parent = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()[1]
            children.setdefault(int(parent), []).append(int(pid))
    found = [os.getpid()]
    for known in found:
        found += children.get(known, [])
    return found[1:]


def threads(pid: int) -> list[int]:
    """Returns the ids of the threads of a process, or none if it has ended."""
    try:
        return [int(thread) for thread in os.listdir(f"/proc/{pid}/task")]
    except (FileNotFoundError, ProcessLookupError):
        return []


def kill_descendants() -> None:
    """Kills all processes below this one, and waits until they have ended."""
    while pids := descendants():
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        with contextlib.suppress(ChildProcessError):
            os.wait()
