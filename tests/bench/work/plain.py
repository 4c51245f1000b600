"""The alternatives' guest: one of our images in a plain QEMU under KVM, used through the shell on its console."""

import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from .node import image_settings

PROMPT = b"<prompt>"
# The guest agent would wait for a host.
WITHOUT_AGENT = "fp.agent=off systemd.mask=fpguest.service systemd.mask=forkypig-ready.service"


class PlainGuest:
    def __init__(self, qemu: subprocess.Popen[bytes]) -> None:
        self.qemu = qemu
        self.read_until(b"# ")
        # The quotes keep the echo of this line from looking like the prompt.
        self.enter("stty -echo; export TERM=dumb PS1='<''prompt>'")

    def read_until(self, end: bytes) -> bytes:
        assert self.qemu.stdout
        output = b""
        while end not in output:
            if not (more := os.read(self.qemu.stdout.fileno(), 4096)):
                raise RuntimeError(f"QEMU has ended after {output!r}")
            output += more
        return output

    def enter(self, line: str) -> str:
        assert self.qemu.stdin
        os.write(self.qemu.stdin.fileno(), f"{line}\n".encode())
        return self.read_until(PROMPT).decode()

    def shell(self, script: str) -> str:
        """Runs a line of shell commands without single quotes, and returns their output."""
        output = self.enter(f"sh -ec 'printf \"\\1\"; {script}; printf \"\\2\"' </dev/null")
        if "\2" not in output:
            raise RuntimeError(f"{script}: {output}")
        return output.rpartition("\1")[2].partition("\2")[0]


@contextmanager
def booted(image: Path, memory: str, options: Sequence[str]) -> Iterator[PlainGuest]:
    """Boots the machine that an agent would, but with the shared memory that vhost-user needs."""
    command = [
        "qemu-system-x86_64", "-nodefaults", "-display", "none", "-no-reboot", "-serial", "stdio",
        "-machine", "microvm,ioapic2=off,pit=off,memory-backend=memory", "-m", memory,
        "-accel", "kvm", "-cpu", "host,vmx=off,svm=off,pmu=off,perfctr-core=off",
        "-object", f"memory-backend-memfd,id=memory,size={memory}", "-global", "virtio-mmio.force-legacy=off",
        "-kernel", f"{image}/vmlinuz", "-initrd", f"{image}/initrd",
        "-append", f"{image_settings(image)['CMDLINE']} {WITHOUT_AGENT}",
        "-drive", f"id=disk,if=none,format=qcow2,snapshot=on,file={image}/disk.qcow2",
        "-device", "virtio-blk-device,drive=disk", "-device", "virtio-rng-device", *options,
    ]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as qemu:
        try:
            yield PlainGuest(qemu)
        finally:
            qemu.kill()


@contextmanager
def serving(socket: Path, *command: str) -> Iterator[None]:
    """Runs a program that serves a device of QEMU on `socket`."""
    with subprocess.Popen(command) as server:
        try:
            while server.poll() is None and not socket.exists():
                time.sleep(0.1)
            yield
        finally:
            server.kill()
