"""The records that `measure` prints and `report` reads. They are lines, because an emulated host has only a console."""
import json
from typing import Any

PREFIX = "bench-record: "
# The names of the products on the command line and in tables.
TITLES = {"fp": "Forky Pig", "msb": "microsandbox", "smol": "smolvm"}
# MiB of the guest's memory, of its first write, and of each later write.
GUEST_MIB, FIRST_WRITE_MIB, NEXT_WRITE_MIB = 768, 192, 48

Record = dict[str, Any]
# The measured values of each figure, by the figure's name.
Figures = dict[str, list[float]]


def emit(kind: str, **fields: object) -> None:
    """Prints a record. `kind` is `conditions`, `pass` or `failure`."""
    print(PREFIX + json.dumps({"kind": kind, **fields}), flush=True)


def parse(log: str) -> list[Record]:
    """Returns the records in `log`, and ignores all other lines."""
    return [json.loads(line.partition(PREFIX)[2]) for line in log.splitlines() if PREFIX in line]
