"""A guest's connections through the egress proxy, beside the same transfer within the guest."""

import socket
import threading
from pathlib import Path
from statistics import median

from page.figures import report

from .node import MIB, Node, timed

ROUNDS = 3
TRANSFER_MIB = 64
SOURCE, SINK = 7001, 7002
HOST, GUEST = "10.0.2.2", "127.0.0.1"
SEND = f"dd if=/dev/zero bs=1M count={TRANSFER_MIB}"
RECEIVE = "dd of=/dev/null bs=1M"


def serve(port: int) -> None:
    """Sends zeros to each client, or takes all that it sends."""
    listener = socket.create_server(("127.0.0.1", port))
    while True:
        with listener.accept()[0] as client:
            for _ in range(TRANSFER_MIB if port == SOURCE else 0):
                client.sendall(bytes(MIB))
            while port == SINK and client.recv(MIB):
                pass


def transfers(node: Node, images: Path) -> None:
    node.boot("guest", images / "tiny", "256M", options=["--egress=all"])
    for port, program in (SOURCE, SEND), (SINK, RECEIVE):
        threading.Thread(target=serve, args=[port], daemon=True).start()
        node.call("exec", "guest", "--detach", "--", "sh", "-c", f"busybox nc -ll -p {port} -e {program}")

    for what, port, program in ("Download", SOURCE, RECEIVE), ("Upload", SINK, SEND):
        rates: dict[str, list[float]] = {HOST: [], GUEST: []}
        for address in list(rates) * ROUNDS:
            seconds = timed(node.shell, "guest", f"busybox nc {address} {port} -e {program}")
            rates[address].append(TRANSFER_MIB / seconds)
        report(what, median(rates[HOST]), "MiB/s", median(rates[GUEST]), "the guest's own loopback")
