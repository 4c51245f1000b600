"""Rate limits."""

from dataclasses import dataclass

from .v1 import owner_pb2


@dataclass(frozen=True, kw_only=True)
class Rates:
    """Limits on what a VM does in a second. None keeps the limit that the VM has or inherits, and 0 removes it."""

    disk_operations: int | None = None
    """Reads and writes together."""
    disk_bytes: int | None = None
    """Read and written together."""
    network_bytes: int | None = None
    """In each direction."""


def message(rates: Rates | None) -> owner_pb2.Rates | None:
    if rates is None:
        return None
    return owner_pb2.Rates(
        disk_operations=rates.disk_operations, disk_bytes=rates.disk_bytes, network_bytes=rates.network_bytes,
    )
