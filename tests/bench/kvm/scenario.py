"""One pass with one product: a guest writes to its memory before each of six forks and two snapshots.

Two more forks then answer with a Python that their parent has started.
"""
import os
import time

from . import host
from .kernel import KvmGuest, trace_entries
from .products import PARENT, Product
from .records import FILL_MIB, FIRST_WRITE_MIB, NEXT_WRITE_MIB, Figures

NEXT_FORKS, BUSY_FORKS, NEXT_SNAPSHOTS, PYTHON_FORKS = 3, 2, 2, 2
# A copy has answered when it has checked one in this many pages of its newest file.
SAMPLE_STEP = 1024
# A product may go on working after a fork has answered. Its stops count for this many more seconds.
LATE_STOP_SECONDS = 3
# Idle seconds after which a product counts as being at rest.
REST_SECONDS = 10


class Pass:
    """Boots the parent. `measure` then fills `figures` with seconds, MiB and counts."""

    def __init__(self, product: Product) -> None:
        self.product = product
        self.figures: Figures = {}
        self.file_sizes: list[int] = []
        self.copies: list[str] = []
        product.boot()
        product.execute(PARENT, "sh", "-c", "mkdir -p /w && mount -t tmpfs -o size=600m w /w")
        self.guest = KvmGuest()

    def measure(self) -> None:
        start = time.monotonic()
        self.product.execute(PARENT, "true")
        self.add("empty_command", time.monotonic() - start)

        before = host.used_memory()
        self.measure_write("first_write", FIRST_WRITE_MIB)
        self.add("first_fork", self.fork())
        self.measure_next_forks()
        self.measure_read()
        time.sleep(REST_SECONDS)
        self.add("resting_memory", host.used_memory() - before)

        self.measure_fill()
        self.measure_stops()
        if self.product.measures_snapshots:
            self.product.snapshot("first")
            for _ in range(NEXT_SNAPSHOTS):
                self.measure_snapshot("next_snapshot")
        self.measure_python()
        self.product.remove([*reversed(self.copies), PARENT])

    def measure_next_forks(self) -> None:
        before = host.used_memory()
        for _ in range(NEXT_FORKS):
            self.measure_write("next_write", NEXT_WRITE_MIB)
            self.add("next_fork", self.fork())
        self.add("forks_memory", host.used_memory() - before)

    def measure_stops(self) -> None:
        """Forks a guest that is never idle. These forks share the host's processors with it and with its copy."""
        self.product.spawn("work", "spin")
        with trace_entries(self.guest) as trace:
            for _ in range(BUSY_FORKS):
                self.write(NEXT_WRITE_MIB)
                trace.start()
                seconds = self.fork()
                self.product.execute(self.copies[-1], "work", "stop")
                time.sleep(LATE_STOP_SECONDS)
                stops = trace.finish()

                self.add("busy_fork", seconds)
                self.add("longest_stop", max(stop.seconds for stop in stops))
                self.add("longest_stop_unqueued", max(stop.seconds - stop.queued for stop in stops))
        self.product.execute(PARENT, "work", "stop")

    def measure_read(self) -> None:
        # Each copy must still have the file that was its newest, although the parent has gone on.
        for file, copy in enumerate(self.copies):
            self.check(copy, file, SAMPLE_STEP)
        start = time.monotonic()
        self.check(self.copies[-1], len(self.file_sizes) - 1, 1)
        self.add("copy_read", time.monotonic() - start)

    def measure_fill(self) -> None:
        """Writes a new file in the first copy, which has the most memory left."""
        start = time.monotonic()
        self.product.execute(self.copies[0], "work", "fill", len(self.file_sizes), FILL_MIB)
        self.add("copy_fill", time.monotonic() - start)

    def measure_python(self) -> None:
        """Records the time from the request for a fork until the Python in that fork has answered."""
        self.product.execute(PARENT, "sh", "-c", "rm /w/0 && mkfifo /w/questions /w/answers")
        self.product.spawn("sh", "-c", "exec sh /python/serve <>/w/questions 1<>/w/answers 2>&1")
        self.ask_python(PARENT)

        for _ in range(PYTHON_FORKS):
            time.sleep(LATE_STOP_SECONDS)
            self.copies.append(f"copy{len(self.copies)}")
            start = time.monotonic()
            self.product.fork(self.copies[-1])
            self.ask_python(self.copies[-1])
            self.add("python_fork", time.monotonic() - start)

    def ask_python(self, vm: str) -> None:
        answer = self.product.execute(vm, "sh", "-c", 'echo >/w/questions; read -r line </w/answers; echo "$line"')
        if answer.strip() != "ok":
            raise RuntimeError(f"the Python in {vm} answered {answer!r}")

    def measure_snapshot(self, figure: str) -> None:
        before = host.used_disk(self.product.home)
        self.write(NEXT_WRITE_MIB)
        start = time.monotonic()
        self.product.snapshot(f"snapshot{len(self.file_sizes)}")
        os.sync()
        self.add(figure, time.monotonic() - start)
        self.add(f"{figure}_disk", host.used_disk(self.product.home) - before)

    def measure_write(self, figure: str, mib: int) -> None:
        """Records the time of a write, KVM's page faults during it, and KVM's mappings of the parent after it."""
        before = self.guest.counters("pf_taken", "pf_fixed")
        self.add(figure, self.write(mib))
        for name, count in self.guest.counters(*before, "pages_2m", "pages_4k").items():
            self.add(f"{figure}_{name}", count - before.get(name, 0))

    def write(self, mib: int) -> float:
        """Writes a new file in the parent's memory. Returns the seconds that this took by the guest's clock."""
        self.file_sizes.append(mib)
        return float(self.product.execute(PARENT, "work", "fill", len(self.file_sizes) - 1, mib))

    def fork(self) -> float:
        """Returns the seconds from the request until the copy has answered."""
        self.copies.append(f"copy{len(self.copies)}")
        start = time.monotonic()
        self.product.fork(self.copies[-1])
        self.check(self.copies[-1], len(self.file_sizes) - 1, SAMPLE_STEP)
        return time.monotonic() - start

    def check(self, vm: str, file: int, step: int) -> None:
        answer = self.product.execute(vm, "work", "check", file, self.file_sizes[file], step)
        if answer.strip() != "ok":
            raise RuntimeError(f"{vm} answered {answer!r}")

    def add(self, figure: str, value: float) -> None:
        self.figures.setdefault(figure, []).append(round(value, 4))
        print(f"{time.monotonic():9.3f} {figure}: {self.figures[figure][-1]}", flush=True)
