"""The measurements of `deploy/bench.sh egress`: the proxy's memory with many VMs and connections.

The argument is the program. Runs in a network namespace of its own.
"""

import itertools
import json
import resource
import socket
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from .node import kibibytes

VMS, DESCRIPTORS = 1000, resource.getrlimit(resource.RLIMIT_NOFILE)[1]
CONNECTIONS = min(10, DESCRIPTORS // VMS // 2)
"""For each VM. The proxy gives half of its descriptors to the first connections."""
ALLOCATION = "glibc.malloc.mmap_threshold=131072:glibc.malloc.trim_threshold=1048576"
"""As the agent sets it."""
IDLE = 7003
SYN, ACK = 0x02, 0x10


def segment(port: int, flags: int, sequence: int, acknowledgment: int, data: bytes = b"") -> bytes:
    """Returns a frame of a guest to the port `IDLE` of its host, with its length. The proxy verifies no checksums."""
    tcp = struct.pack("!HHIIBBHI", port, IDLE, sequence, acknowledgment, 0x50, flags, 65535, 0) + data
    ip = struct.pack("!HHIBBH", 0x4500, 20 + len(tcp), 0, 64, 6, 0) + bytes([10, 0, 2, 15, 10, 0, 2, 2])
    frame = bytes.fromhex("52550a000202 525400123456 0800") + ip + tcp
    return struct.pack("!I", len(frame)) + frame


def connect(link: socket.socket, port: int) -> None:
    """Opens a connection as a guest does, and sends a line."""
    link.sendall(segment(port, SYN, 0, 0))
    while True:
        frame = link.recv(int.from_bytes(link.recv(4, socket.MSG_WAITALL), "big"), socket.MSG_WAITALL)
        to, sequence = struct.unpack_from("!HI", frame, 36)
        if to == port:
            return link.sendall(segment(port, ACK, 1, (sequence + 1) % 2**32, b"hello\n"))


def memory(program: Path, folder: Path) -> None:
    """Takes the places of the agent and of QEMU."""
    (folder / "run").mkdir()
    control = socket.create_server(str(folder / "control"), family=socket.AF_UNIX)
    command = ["sh", "-c", 'exec "$0" egress-proxy --user=65534 --qemu-group=0 3<&0', str(program)]
    proxy = subprocess.Popen(command, stdin=control.fileno(), cwd=folder, env={"GLIBC_TUNABLES": ALLOCATION})
    processes = [subprocess.Popen(["sleep", "600"]) for _ in range(VMS)]
    agent = socket.socket(socket.AF_UNIX)

    def tell(message: object, *files: int) -> None:
        socket.send_fds(agent, [json.dumps(message).encode() + b"\n"], files)
        if (answer := agent.recv(4096)) != b'"Done"\n':
            raise RuntimeError(f"the proxy answers {answer!r}")

    def report(when: str) -> None:
        time.sleep(1)
        print(f"the proxy {when}: {kibibytes(Path(f'/proc/{proxy.pid}/status'), 'RssAnon') / 1024:.1f} MiB")

    try:
        agent.connect(str(folder / "control"))
        tell({"Configure": {"name_servers": [], "search": [], "authorities": "", "max_connections": 2048}})
        report("alone")

        policy = {"scope": "None", "allow": ["10.0.2.2", "pypi.org"], "deny": [], "headers": [], "secrets_of": ""}
        grant = {"rights": {"policy": policy}, "secrets": {}}
        attached = {"rate": False, "link": True}
        links = []
        for process in processes:
            link, card = socket.socketpair()
            qemu = {"pid": process.pid, "uid": 0}
            with card:
                tell({"Grant": {"process": qemu, "grant": grant, "attached": attached}}, card.fileno())
            # The proxy answers a segment of an unknown connection with a reset.
            link.sendall(segment(CONNECTIONS + 1, ACK, 0, 0))
            links.append(link)
        report(f"with {VMS} VMs")

        listener = socket.create_server(("127.0.0.1", IDLE))
        listener.settimeout(30)
        accepted = []
        for link, port in itertools.product(links, range(1, CONNECTIONS + 1)):
            connect(link, port)
            accepted.append(listener.accept()[0])
            accepted[-1].recv(100)
        report(f"with {len(accepted)} idle connections")
    finally:
        for process in proxy, *processes:
            process.kill()
            process.wait()


def main() -> None:
    program = Path(sys.argv[1]).resolve()
    resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTORS, DESCRIPTORS))
    with tempfile.TemporaryDirectory() as folder:
        memory(program, Path(folder))


if __name__ == "__main__":
    main()
