"""The same work in a volume and on the guest's own disk."""

import io
import random
import statistics
import tarfile
import tempfile
from pathlib import Path

from page.figures import report

from .node import Node

ROUNDS = 3
LARGE_MIB = 128
FILES, FILES_PER_FOLDER, MAX_FILE_BYTES = 1_000, 100, 8192
DISK, VOLUME = "/var/tmp", "/volume"

STEPS = {
    f"Write {LARGE_MIB} MiB and sync": f"dd if=/dev/zero of=large bs=1M count={LARGE_MIB} conv=fsync status=none",
    f"Read {LARGE_MIB} MiB": "dd if=large of=/dev/null bs=1M status=none",
    f"Unpack {FILES:,} files of up to 8 KiB": "tar -x -f /root/small.tar",
    "Read these files": "tar -c -f /dev/zero small",
    "Delete these files": "rm -r small",
}


def pack_small_files(path: Path) -> None:
    numbers = random.Random(1)
    with tarfile.open(path, "w", format=tarfile.USTAR_FORMAT) as archive:
        for number in range(FILES):
            entry = tarfile.TarInfo(f"small/{number // FILES_PER_FOLDER}/{number}")
            entry.size = numbers.randint(1, MAX_FILE_BYTES)
            entry.mtime = 1_000_000_000
            archive.addfile(entry, io.BytesIO(numbers.randbytes(entry.size)))


def seconds(node: Node, folder: str, command: str) -> float:
    """Times a command in the guest. Its cache has nothing but the programs and the archive."""
    prepare = "sync; echo 3 >/proc/sys/vm/drop_caches; cat /root/small.tar /bin/dd /bin/tar /bin/rm >/dev/null"
    begun, ended = node.shell("guest", f"{prepare}; cd {folder}; date +%s.%N; {command}; date +%s.%N").split()
    return float(ended) - float(begun)


def compare(node: Node) -> None:
    samples: dict[tuple[str, str], list[float]] = {}
    for folder in [DISK, VOLUME] * ROUNDS:
        for name, command in STEPS.items():
            samples.setdefault((name, folder), []).append(seconds(node, folder, command))
        node.shell("guest", f"cd {folder}; rm large")

    for name in STEPS:
        disk, volume = (statistics.median(samples[name, folder]) for folder in (DISK, VOLUME))
        report(name, volume, "s", disk, "the guest's disk")


def files(node: Node, images: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        archive = Path(folder) / "small.tar"
        pack_small_files(archive)
        node.call("volume", "create", "bench", "--size", "1G")
        try:
            node.boot("guest", images / "debian", "1G", options=["--volume", f"{VOLUME}=bench"])
            node.call("cp", str(archive), "guest:/root/small.tar")
            compare(node)
        finally:
            # Ends the volume's server, which would outlive the agent.
            node.call("volume", "rm", "--force", "bench")
