"""Observes a VM through the host's kernel, in the same way for every product: KVM's counters and its trace events."""
import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from . import processes

DEBUGFS, TRACEFS = Path("/sys/kernel/debug"), Path("/sys/kernel/tracing")


def mount_file_systems() -> None:
    for kind, path in (("debugfs", DEBUGFS), ("tracefs", TRACEFS)):
        if not path.is_mount():
            processes.run("mount", "-t", kind, kind, path)


class KvmGuest:
    """The only guest that has run so far. A product may have further VMs, which wait to become forks."""

    def __init__(self) -> None:
        owners = {thread: pid for pid in processes.descendants() for thread in processes.threads(pid)}
        # KVM names each folder THREAD-FD, after the thread that created the VM.
        folders = {folder: owners[thread] for folder in (DEBUGFS / "kvm").glob("[0-9]*-*")
                   if (thread := int(folder.name.partition("-")[0])) in owners}
        if not folders:
            raise RuntimeError("the product's guest does not run under KVM")
        self.folder = max(folders, key=lambda folder: int((folder / "exits").read_text()))
        self.pid = folders[self.folder]

    def counters(self, *names: str) -> dict[str, int]:
        return {name: int((self.folder / name).read_text()) for name in names}


class EntryTrace:
    """A trace of the times at which a vCPU enters its guest. The guest's own clock may stand still during a pause."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.start_time = 0.0

    def set(self, name: str, value: object) -> None:
        (self.folder / name).write_text(str(value))

    def start(self) -> None:
        self.set("trace", "")
        self.set("tracing_on", 1)
        self.start_time = time.monotonic()

    def longest_stop(self) -> float:
        """Ends the trace. Returns the longest time without an entry since `start`, in seconds."""
        end_time = time.monotonic()
        self.set("tracing_on", 0)
        entries = re.findall(r" (\d+\.\d+): kvm_entry", (self.folder / "trace").read_text())
        times = sorted([self.start_time, *map(float, entries), end_time])
        return max(later - earlier for earlier, later in zip(times, times[1:]))


@contextmanager
def trace_entries(guest: KvmGuest) -> Iterator[EntryTrace]:
    """Sets up a trace of `guest` alone: entries of its forks must not hide a stop."""
    threads = processes.threads(guest.pid)
    if not threads:
        raise RuntimeError("the guest's process has ended")
    trace = EntryTrace(TRACEFS / "instances" / f"forkypig-{os.getpid()}")
    trace.folder.mkdir()
    try:
        trace.set("tracing_on", 0)
        trace.set("buffer_size_kb", 8192)
        trace.set("trace_clock", "mono")
        trace.set("set_event_pid", " ".join(map(str, threads)))
        trace.set("events/kvm/kvm_entry/enable", 1)
        yield trace
    finally:
        trace.folder.rmdir()
