"""A desktop in a QEMU process of its own, without an agent: the baseline of the desktop's benchmark."""

import json
import os
import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

GUEST = Path(os.environ["FPAGENT_GUEST"])


class BareDesktop:
    def __init__(self, monitor: socket.socket, folder: Path) -> None:
        self._monitor = monitor.makefile("rw")
        self._picture = folder / "picture.png"
        self._monitor.readline()
        self._run("qmp_capabilities")

    def _run(self, command: str, **arguments: object) -> object:
        print(json.dumps({"execute": command, "arguments": arguments}), file=self._monitor, flush=True)
        while "event" in (answer := json.loads(self._monitor.readline())):
            pass
        if "error" in answer:
            raise RuntimeError(f"{command}: {answer['error']['desc']}")
        return answer["return"]

    def png(self) -> bytes:
        self._run("screendump", filename=str(self._picture), format="png")
        return self._picture.read_bytes()

    def press(self, key: str) -> None:
        named = {"type": "qcode", "data": key}
        strokes = [{"type": "key", "data": {"key": named, "down": down}} for down in (True, False)]
        self._run("input-send-event", events=strokes)

    def save(self, name: str) -> None:
        if problem := self._run("human-monitor-command", **{"command-line": f"savevm {name}"}):
            raise RuntimeError(problem)


@contextmanager
def bare_desktop(disk: Path, is_emulated: bool, *options: str) -> Iterator[BareDesktop]:
    """Runs QEMU with the disk of a container image, and with the size and the screen of the benchmark's template."""
    settings = dict(re.findall(r'(\w+)="?([^"\n]*)', (GUEST / "image.env").read_text()))
    cmdline = f"{settings['CMDLINE']} fp.container=2 video=1280x800"
    ours, theirs = socket.socketpair()
    command = [
        "qemu-system-x86_64", "-nodefaults", "-display", "none", "-m", "2G",
        "-machine", "q35,hpet=off,sata=off,smbus=off,vmport=off",
        *(["-accel", "tcg", "-cpu", "max,la57=off"] if is_emulated else ["-accel", "kvm", "-cpu", "host"]),
        "-kernel", str(GUEST / "vmlinuz"), "-initrd", str(GUEST / "initrd"), "-append", cmdline,
        "-drive", f"file={disk},if=virtio", "-serial", f"file:{disk.parent}/console.log",
        "-device", "VGA,vgamem_mb=8,xres=1280,yres=800", "-device", "virtio-tablet-pci", "-device", "virtio-rng-pci",
        "-chardev", f"socket,id=monitor,fd={theirs.fileno()}", "-mon", "monitor,mode=control", *options,
    ]
    with ours, subprocess.Popen(command, pass_fds=[theirs.fileno()]) as process:
        theirs.close()
        try:
            yield BareDesktop(ours, disk.parent)
        finally:
            process.kill()
