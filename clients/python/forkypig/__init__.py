"""Fork, reset and map running virtual machines. `forkypig.aio` has the same classes for asyncio."""

from ._egress import Egress
from ._projects import Compose, Dockerfile
from ._rates import Rates
from ._results import BuildError, ClusterError, CommandError, ConflictError, Error, Output, Result
from ._screen import Screenshot
from ._sync import Cluster, Group, Screen, Snapshot, Vm, Volume

__all__ = [
    "BuildError", "Cluster", "ClusterError", "CommandError", "Compose", "ConflictError", "Dockerfile", "Egress",
    "Error", "Group", "Output", "Rates", "Result", "Screen", "Screenshot", "Snapshot", "Vm", "Volume",
]
