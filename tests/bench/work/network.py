"""A guest's connections through the egress proxy, beside passt. QEMU's own networking is ten times slower."""

import socket
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median

from page.figures import report

from .node import MIB, Node
from .plain import booted, serving

ROUNDS = 3
TRANSFER_MIB = 64
MEMORY = "256M"
HOST, GUEST = "10.0.2.2", "10.0.2.15"
PROGRAMS = {"Download": "dd of=/dev/null bs=1M", "Upload": f"dd if=/dev/zero bs=1M count={TRANSFER_MIB}"}
PASST_MTU = 65520
"""What passt's DHCP server would set."""

Rates = dict[str, float]


def serve(listener: socket.socket, direction: str) -> float:
    """Sends zeros to one client, or takes all that it sends. Returns the seconds until the client has closed."""
    buffer = bytearray(MIB)
    with listener.accept()[0] as client:
        begun = time.monotonic()
        if direction == "Download":
            for _ in range(TRANSFER_MIB):
                client.sendall(buffer)
            client.shutdown(socket.SHUT_WR)
        while client.recv_into(buffer):
            pass
        return time.monotonic() - begun


def measure(shell: Callable[[str], str]) -> Rates:
    """Returns the MiB/s in each direction."""
    samples: dict[str, list[float]] = {direction: [] for direction in PROGRAMS}
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as threads:
        listener.settimeout(60)
        for direction in list(PROGRAMS) * ROUNDS:
            seconds = threads.submit(serve, listener, direction)
            shell(f"busybox nc {HOST} {listener.getsockname()[1]} -e {PROGRAMS[direction]}")
            samples[direction].append(TRANSFER_MIB / seconds.result())
    return {direction: median(rates) for direction, rates in samples.items()}


def through_passt(image: Path, is_vhost_user: bool) -> Rates:
    with tempfile.TemporaryDirectory() as folder:
        # passt runs as nobody.
        Path(folder).chmod(0o777)
        path = Path(folder) / "socket"
        passt = ["passt", "-fq4", "-s", str(path), "-a", GUEST, "-n", "24", "-g", HOST, "--map-host-loopback", HOST]
        if is_vhost_user:
            passt.append("--vhost-user")
            link = ["-chardev", f"socket,id=passt,path={path}", "-netdev", "vhost-user,id=net,chardev=passt"]
        else:
            link = ["-netdev", f"stream,id=net,addr.type=unix,addr.path={path}"]

        with serving(path, *passt), booted(image, MEMORY, [*link, "-device", "virtio-net-device,netdev=net"]) as guest:
            guest.shell(f"ip link set eth0 mtu {PASST_MTU} up; ip address add {GUEST}/24 dev eth0")
            return measure(guest.shell)


def transfers(node: Node, images: Path) -> None:
    image = images / "tiny"
    node.boot("guest", image, MEMORY, options=["--egress=all"])
    ours = measure(partial(node.shell, "guest"))
    node.remove_vms()

    for name, is_vhost_user in ("passt on a socket", False), ("passt with vhost-user", True):
        for direction, rate in through_passt(image, is_vhost_user).items():
            report(direction, ours[direction], "MiB/s", rate, name)
