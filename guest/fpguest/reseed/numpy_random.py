"""Covers NumPy's global generator. python.c runs this after the import of `numpy.random`.

The generator takes its bit generator's lock for each draw. So it gets a bit generator whose lock first looks at the
counter. The algorithm stays the same, and so does the sequence of each seed.
"""
from __future__ import annotations

from importlib import import_module
from typing import Any

module: Any
counter: memoryview


def cover(random: Any, generation: memoryview) -> None:
    plain: Any = random.MT19937
    seen = generation[0]
    is_seeded = False

    def renew() -> None:
        nonlocal seen
        now = generation[0]
        if now == seen:
            return
        if not is_seeded:
            plain._legacy_seeding(bits, None)
        seen = now
        if not is_seeded and random.get_bit_generator() is bits:
            # Uses up a normal value that was drawn ahead.
            random.mtrand._rand.standard_normal()

    class MT19937(plain):  # type: ignore[misc]
        def __new__(cls, *arguments: Any, **keywords: Any) -> Any:
            return plain(*arguments, **keywords)

        def __reduce__(self) -> Any:
            copy = plain()
            copy.state = self.state
            return copy.__reduce__()

        def _legacy_seeding(self, seed: Any) -> None:
            nonlocal is_seeded
            plain._legacy_seeding(self, seed)
            is_seeded = seed is not None

        @property
        def lock(self) -> Lock:
            return Lock()

        @property
        def state(self) -> Any:
            renew()
            return plain.state.__get__(self)

        @state.setter
        def state(self, value: Any) -> None:
            nonlocal is_seeded
            plain.state.__set__(self, value)
            is_seeded = True

    bits = plain.__new__(MT19937)
    plain.__init__(bits)
    lock = plain.lock.__get__(bits)

    class Lock:
        acquire, release, __exit__ = lock.acquire, lock.release, lock.__exit__

        def __enter__(self) -> Any:
            if generation[0] != seen:
                renew()
            return lock.acquire()

    random.set_bit_generator(bits)


if (1, 24) <= tuple(map(int, import_module("numpy.version").version.split(".")[:2])) <= (2, 6):
    cover(module, counter.cast("I"))  # noqa: F821
