"""Covers the names that `tempfile` makes. python.c runs this after the import of that module.

A sequence of names creates a new generator if the process id differs from the one that it has noted. After a fork of
the VM, this makes it forget that id. The script imports nothing, because the program could notice that.
"""
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

module: "Any"
counter: memoryview


def cover(sequence: "Any", generation: memoryview) -> None:
    plain = sequence.rng.fget

    def rng(self: "Any") -> object:
        now = generation[0]
        if getattr(self, "_rng_generation", None) != now:
            self._rng_pid = None
            self._rng_generation = now
        return plain(self)

    sequence.rng = property(rng)


cover(module._RandomNameSequence, counter.cast("I"))  # noqa: F821
