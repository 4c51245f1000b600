"""Fork, reset and map running virtual machines. `forkypig.aio` has the same classes for asyncio."""

from ._egress import Egress
from ._rates import Rates
from ._results import CommandError, Error, Output, Result
from ._screen import Screenshot
from ._sync import Cluster, Group, Screen, Snapshot, Vm, Volume

__all__ = [
    "Cluster", "CommandError", "Egress", "Error", "Group", "Output", "Rates", "Result", "Screen", "Screenshot",
    "Snapshot", "Vm", "Volume",
]
