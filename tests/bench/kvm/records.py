"""The records that `measure` prints and `report` reads. They are lines, because an emulated host has only a console."""
import json
from typing import Any

PREFIX = "bench-record: "
# The names of the products on the command line and in tables.
TITLES = {"fp": "Forky Pig", "old": "earlier release", "msb": "microsandbox", "smol": "smolvm"}
PEERS = ("msb", "smol")
# MiB of the guest's memory, of its first write, and of each later write.
GUEST_MIB, FIRST_WRITE_MIB, NEXT_WRITE_MIB = 768, 192, 48
# MiB of new memory that a fork fills.
FILL_MIB = 256

Record = dict[str, Any]
# The measured values of each figure, by the figure's name.
Figures = dict[str, list[float]]


def emit(**fields: object) -> None:
    """Prints the record of a pass. deploy/bench/kvm.sh saves what follows the prefix."""
    print(PREFIX + json.dumps(fields), flush=True)
