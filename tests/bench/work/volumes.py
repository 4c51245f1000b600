"""The same work in a volume and in a directory that virtiofsd shares. The guests' kernel has no 9p."""

import io
import random
import statistics
import tarfile
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from page.figures import report

from .node import Node
from .plain import booted, serving

ROUNDS = 3
LARGE_MIB = 128
FILES, FILES_PER_FOLDER, MAX_FILE_BYTES = 1_000, 100, 8192
MEMORY = "1G"
VOLUME = "/volume"

Shell = Callable[[str], str]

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


def seconds(shell: Shell, command: str) -> float:
    """Times a command in the guest. Its cache has nothing but the programs and the archive."""
    prepare = "sync; echo 3 >/proc/sys/vm/drop_caches; cat /root/small.tar /bin/dd /bin/tar /bin/rm >/dev/null"
    begun, ended = shell(f"{prepare}; cd {VOLUME}; date +%s.%N; {command}; date +%s.%N").split()
    return float(ended) - float(begun)


def measure(shell: Shell) -> dict[str, float]:
    samples: dict[str, list[float]] = {name: [] for name in STEPS}
    for _ in range(ROUNDS):
        for name, command in STEPS.items():
            samples[name].append(seconds(shell, command))
        shell(f"rm {VOLUME}/large")
    return {name: statistics.median(times) for name, times in samples.items()}


def in_volume(node: Node, image: Path, archive: Path) -> dict[str, float]:
    node.call("volume", "create", "bench", "--size", "1G")
    try:
        node.boot("guest", image, MEMORY, options=["--volume", f"{VOLUME}=bench"])
        node.call("cp", str(archive), "guest:/root/small.tar")
        return measure(partial(node.shell, "guest"))
    finally:
        # Ends the volume's server, which would outlive the agent.
        node.call("volume", "rm", "--force", "bench")
        node.remove_vms()


def in_virtiofs(image: Path, archive: Path) -> dict[str, float]:
    """Shares the archive's folder. By default, virtiofsd has close-to-open consistency, as a volume has."""
    socket = archive.with_name("socket")
    server = ["/usr/libexec/virtiofsd", f"--socket-path={socket}", f"--shared-dir={archive.parent}", "--log-level=off"]
    device = ["-chardev", f"socket,id=files,path={socket}", "-device", "vhost-user-fs-device,chardev=files,tag=files"]
    with serving(socket, *server), booted(image, MEMORY, device) as guest:
        guest.shell(f"mkdir {VOLUME}; mount -t virtiofs files {VOLUME}; cp {VOLUME}/small.tar /root")
        return measure(guest.shell)


def files(node: Node, images: Path) -> None:
    # On the file system that has the volume.
    with tempfile.TemporaryDirectory(dir=node.data.parent) as folder:
        archive = Path(folder) / "small.tar"
        pack_small_files(archive)
        ours = in_volume(node, images / "debian", archive)
        theirs = in_virtiofs(images / "debian", archive)

    for name in STEPS:
        report(name, ours[name], "s", theirs[name], "virtiofsd")
