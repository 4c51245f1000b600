"""One guest changes files in several ways, and another opens them as soon as they are closed."""

import os
import sys
import time
from pathlib import Path

TURNS = 8


def wait_for(name: str) -> None:
    while not os.path.exists(name):
        time.sleep(0.02)


def write(turn: str) -> None:
    Path("rewritten").write_text(turn)

    Path("new").write_text(turn)
    os.rename("new", "replaced")

    if os.path.exists("folder"):
        os.rename("folder", f"old{turn}")
    os.mkdir("folder")
    Path("folder/file").write_text(turn)

    Path(f"written{turn}").touch()
    wait_for(f"checked{turn}")
    assert Path("folder/answer").read_text() == turn


def check(turn: str) -> None:
    wait_for(f"written{turn}")
    for name in "rewritten", "replaced", "folder/file":
        assert Path(name).read_text() == turn, name

    Path("folder/answer").write_text(turn)
    Path(f"checked{turn}").touch()


step = write if sys.argv[1] == "write" else check
for number in range(TURNS):
    step(str(number))
print("current")
