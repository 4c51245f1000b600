"""Pauses sandboxes with different data, and later checks that each resumes with its own.

    sleepers.py pause FILE COUNT
    sleepers.py resume FILE

FILE keeps the API key and the checksums in between. tests/tests/durability/lost_hosts.rs destroys hosts meanwhile.
"""

import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from e2b import Sandbox

from support import use_new_key

AT_ONCE = 3
WRITE = (
    "head -c 4M /dev/urandom >/dev/shm/data; "
    "head -c 1M /dev/urandom | dd of=/data bs=64k oflag=direct iflag=fullblock"
)
READ = "md5sum /dev/shm/data /data"


def pause(_):
    box = Sandbox.create("base", timeout=600)
    sums = box.commands.run(f"{WRITE} && {READ}", user="root").stdout
    box.pause()
    return box.sandbox_id, sums


def resume(sandbox, sums):
    """Returns the seconds until the sandbox has read its data."""
    begun = time.monotonic()
    with Sandbox.connect(sandbox) as box:
        assert box.commands.run(READ, user="root").stdout == sums, sandbox
        return time.monotonic() - begun


def main(action, file, count=None):
    key = use_new_key()

    with ThreadPoolExecutor(AT_ONCE) as pool:
        if action == "pause":
            sums = dict(pool.map(pause, range(int(count))))
            assert len(set(sums.values())) == int(count)
            Path(file).write_text(json.dumps([key, sums]))
        else:
            os.environ["E2B_API_KEY"], sums = json.loads(Path(file).read_text())
            times = sorted(pool.map(resume, sums, sums.values()))
            print(f"{len(times)} resumed: median {times[len(times) // 2]:.1f} s, slowest {times[-1]:.1f} s")


if __name__ == "__main__":
    main(*sys.argv[1:])
