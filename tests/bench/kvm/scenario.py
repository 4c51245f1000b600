"""One pass with one product: a guest writes to its memory before each of four forks and three snapshots."""
import os
import time

from . import host
from .kernel import KvmGuest, trace_entries
from .products import PARENT, Product
from .records import FIRST_WRITE_MIB, NEXT_WRITE_MIB, Figures

NEXT_FORKS, NEXT_SNAPSHOTS = 3, 2
# A copy has answered when it has checked one in this many pages of its newest file.
SAMPLE_STEP = 1024
# Interval at which the parent wakes, in milliseconds. A measured stop can include one interval. The shorter interval
# would take all of an emulated host's processor.
TICK_MS, EMULATED_TICK_MS = 10, 100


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
        self.measure_write("first_write", FIRST_WRITE_MIB)
        self.add("first_fork", self.fork())
        self.measure_next_forks()
        self.measure_read()
        if self.product.measures_snapshots:
            self.measure_snapshot("first_snapshot")
            for _ in range(NEXT_SNAPSHOTS):
                self.measure_snapshot("next_snapshot")
        self.product.remove([*reversed(self.copies), PARENT])

    def measure_next_forks(self) -> None:
        self.product.spawn("work", "tick", EMULATED_TICK_MS if host.is_emulated() else TICK_MS)
        with trace_entries(self.guest) as trace:
            before = host.used_memory()
            for _ in range(NEXT_FORKS):
                self.measure_write("next_write", NEXT_WRITE_MIB)
                trace.start()
                seconds = self.fork()
                self.add("longest_stop", trace.longest_stop())
                self.add("next_fork", seconds)
                self.product.execute(self.copies[-1], "work", "stop")
            self.product.execute(PARENT, "work", "stop")
            self.add("forks_memory", host.used_memory() - before)

    def measure_read(self) -> None:
        # Each copy must still have the file that was its newest, although the parent has gone on.
        for file, copy in enumerate(self.copies):
            self.check(copy, file, SAMPLE_STEP)
        start = time.monotonic()
        self.check(self.copies[-1], len(self.file_sizes) - 1, 1)
        self.add("copy_read", time.monotonic() - start)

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
        print(f"    {figure}: {self.figures[figure][-1]}", flush=True)
