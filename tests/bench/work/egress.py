"""The measurements of `deploy/bench.sh egress`: forks and throughput beside another program, and the proxy's memory.

Arguments: the program, the program to compare with, the folder of the tiny image, and a folder for logs. Runs in a
network namespace of its own.
"""

import json
import os
import resource
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from .node import MIB, kibibytes, running, timed

ROUNDS, FORKS, TRANSFERS, TRANSFER_MIB = 3, 10, 2, 100
VMS, DESCRIPTORS = 1000, resource.getrlimit(resource.RLIMIT_NOFILE)[1]
CONNECTIONS = min(10, (DESCRIPTORS // VMS - 2) // 2)
"""For each VM. The proxy needs two descriptors for a connection, and one for a VM."""
SOURCE, SINK, IDLE = 7001, 7002, 7003


def serve(port: int) -> None:
    """Sends zeros to each client, or takes all that it sends."""
    listener = socket.create_server(("127.0.0.1", port))
    while True:
        with listener.accept()[0] as client:
            for _ in range(TRANSFER_MIB if port == SOURCE else 0):
                client.sendall(bytes(MIB))
            while port == SINK and client.recv(MIB):
                pass


def compare(programs: list[Path], image: Path, logs: Path) -> None:
    for port in SOURCE, SINK:
        threading.Thread(target=serve, args=[port], daemon=True).start()
    scripts = {
        "download, MiB/s": f"busybox nc 10.0.2.2 {SOURCE} -e dd of=/dev/null bs=1M",
        "upload, MiB/s": f"busybox nc 10.0.2.2 {SINK} -e dd if=/dev/zero bs=1M count={TRANSFER_MIB}",
    }
    names = ["fork, ms", *scripts]
    samples: dict[str, dict[Path, list[float]]] = {name: {one: [] for one in programs} for name in names}
    for program in programs * ROUNDS:
        with running(program, logs) as node:
            node.boot("parent", image, "256M")
            for name, script in list(scripts.items()) * TRANSFERS:
                samples[name][program].append(TRANSFER_MIB / timed(node.shell, "parent", script))
            node.call("snapshot", "create", "parent", "warm")
            for _ in range(FORKS):
                time.sleep(0.3)
                samples["fork, ms"][program].append(1000 * timed(node.call, "fork", "@warm", "--paused"))
    for name, by_program in samples.items():
        own, other = (statistics.median(by_program[program]) for program in programs)
        print(f"{name}: {own:.1f} beside {other:.1f}, ratio {own / other:.2f}")


def stand_in(folder: Path, ready: int) -> None:
    """Opens connections as the library in a QEMU process does, and keeps them."""
    request = struct.pack("!BxH4s", 1, IDLE, socket.inet_aton("127.0.0.1")) + bytes(32 << 10) + b"\0hello\n"
    sockets = [socket.socket(socket.AF_UNIX) for _ in range(CONNECTIONS)]
    os.read(ready, 1)
    for one in sockets:
        one.connect(str(folder / "run/egress-stream.sock"))
        one.sendall(request)
    sockets[0].recv(1)


def memory(program: Path, folder: Path) -> None:
    (folder / "run").mkdir()
    control = socket.create_server(str(folder / "control"), family=socket.AF_UNIX)
    command = ["sh", "-c", 'exec "$0" egress-proxy --user=65534 --qemu-group=0 3<&0', str(program)]
    proxy = subprocess.Popen(command, stdin=control.fileno(), cwd=folder)
    (wait, begin), pids = os.pipe(), []
    for _ in range(VMS):
        if (pid := os.fork()) == 0:
            try:
                stand_in(folder, wait)
            finally:
                os._exit(0)
        pids.append(pid)
    try:
        agent = socket.socket(socket.AF_UNIX)
        agent.connect(str(folder / "control"))

        def tell(message: object, then: str) -> None:
            agent.sendall(json.dumps(message).encode() + b"\n")
            agent.recv(4096)
            time.sleep(1)
            print(f"the proxy {then}: {kibibytes(Path(f'/proc/{proxy.pid}/status'), 'RssAnon') / 1024:.1f} MiB")

        tell({"Configure": {"name_servers": [], "authorities": "", "max_connections": 2048}}, "alone")
        policy = {"scope": "None", "allow": ["10.0.2.2", "pypi.org"], "deny": [], "headers": [], "secrets_of": ""}
        grant = {"rights": {"policy": policy}, "secrets": {}}
        tell({"Grant": [[{"pid": pid, "uid": 0}, grant] for pid in pids]}, f"with {VMS} VMs")
        listener = socket.create_server(("127.0.0.1", IDLE), backlog=4096)
        listener.settimeout(30)
        accepted = []
        for _ in range(VMS):
            os.write(begin, b"x")
            accepted += [listener.accept()[0] for _ in range(CONNECTIONS)]
        tell("Count", f"with {len(accepted)} idle connections")
    finally:
        proxy.kill()
        for pid in pids:
            os.kill(pid, 9)
            os.waitpid(pid, 0)


def main() -> None:
    program, other, image, logs = (Path(argument).resolve() for argument in sys.argv[1:])
    resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTORS, DESCRIPTORS))
    with tempfile.TemporaryDirectory() as folder:
        memory(program, Path(folder))
    compare([program, other], image, logs)


if __name__ == "__main__":
    main()
