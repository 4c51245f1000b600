"""Observes a VM through the host's kernel, in the same way for every product: KVM's counters and its trace events."""
import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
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


@dataclass
class Stop:
    """The seconds from a vCPU's exit until its next entry, and those of them in which it waited for a processor."""

    seconds: float
    queued: float


def parse_stops(trace: str, start: float, end: float) -> list[Stop]:
    """Returns the stops of the only vCPU in a trace from `start` to `end`."""
    vcpus = set(re.findall(r"-(\d+) +\[.*: kvm_entry", trace))
    if len(vcpus) != 1:
        raise RuntimeError(f"expected one running vCPU in the parent, but found {len(vcpus)}")
    vcpu = vcpus.pop()
    events = re.finditer(
        rf" (?P<time>\d+\.\d+): (?:(?P<entry>kvm_entry)|(?P<exit>kvm_exit)|(?P<running>.* next_pid={vcpu} )"
        rf"|(?P<runnable>sched_wakeup.* pid={vcpu} |.* prev_pid={vcpu} \S+ prev_state=R))", trace)

    # The guest is busy, so at the start its vCPU either runs or waits for a processor.
    stops = []
    exit_time: float | None = start
    queue_time: float | None = start
    queued = 0.0
    for event in events:
        now = float(event["time"])
        if event["runnable"]:
            queue_time = now
            continue
        if event["running"] and queue_time is not None:
            queued += now - queue_time
        elif event["exit"]:
            exit_time = now
            queued = 0.0
        elif event["entry"] and exit_time is not None:
            stops.append(Stop(now - exit_time, queued))
            exit_time = None
        queue_time = None

    if exit_time is not None:
        stops.append(Stop(end - exit_time, queued + (0 if queue_time is None else end - queue_time)))
    return stops


class EntryTrace:
    """A trace of the times at which a vCPU leaves and enters its guest, whose own clock may stop in a pause."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.start_time = 0.0

    def set(self, name: str, value: object) -> None:
        (self.folder / name).write_text(str(value))

    def start(self) -> None:
        self.set("trace", "")
        self.set("tracing_on", 1)
        self.start_time = time.monotonic()

    def finish(self) -> list[Stop]:
        """Ends the trace, and returns the stops since `start`."""
        end_time = time.monotonic()
        self.set("tracing_on", 0)
        trace = (self.folder / "trace").read_text()
        if not re.search(r"entries-written: (\d+)/\1 ", trace):
            raise RuntimeError("the trace has lost events: raise its buffer_size_kb")
        return parse_stops(trace, self.start_time, end_time)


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
        for event in ("kvm/kvm_entry", "kvm/kvm_exit", "sched/sched_switch", "sched/sched_wakeup"):
            trace.set(f"events/{event}/enable", 1)
        yield trace
    finally:
        trace.folder.rmdir()
