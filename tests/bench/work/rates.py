"""The measurements of `deploy/bench.sh rates`: what a guest reaches under each limit, and its pause in a capture.

Arguments: the program, the folder with the images tiny and debian, and a folder for logs. Runs in a network namespace
of its own. Fails if a rate differs from its limit by more than a fifth.
"""

import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from .node import MIB, Node, running, timed

SECONDS = 10
"""How long each transfer takes at its limit."""
OPERATIONS, DISK_RATE, NETWORK_RATE = 50, 2 * MIB, MIB // 4
AMOUNT = SECONDS * NETWORK_RATE
PACKET, CAPTURES = 1400, 5
SOURCE, SINK = 7001, 7002
HOST = "10.0.2.2"


class Result(NamedTuple):
    """A transfer of `SECONDS` times its limit."""

    name: str
    seconds: float


def background(work: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=work, args=arguments, daemon=True).start()


def bash(node: Node, script: str) -> float:
    """Returns the seconds that a script takes in the guest."""
    return timed(node.call, "exec", "v", "--", "bash", "-ec", script)


@contextmanager
def limit(node: Node, option: str, value: int | str) -> Iterator[None]:
    node.call("vm", "resize", "v", f"--{option}={value}")
    time.sleep(0.5)
    yield
    node.call("vm", "resize", "v", f"--{option}=none")


def disk(node: Node) -> Iterator[Result]:
    blocks = f"bs=1M count={SECONDS * DISK_RATE // MIB}"
    with limit(node, "disk-rate", f"{DISK_RATE // MIB}M"):
        for name, folder in ("disk", "/root"), ("volume", "/data"):
            yield Result(f"{name}, write", bash(node, f"dd if=/dev/zero of={folder}/file {blocks} conv=fsync"))
            bash(node, f"dd if={folder}/file iflag=nocache count=0")
            yield Result(f"{name}, read", bash(node, f"dd if={folder}/file of=/dev/null {blocks}"))

    with limit(node, "disk-iops", OPERATIONS):
        script = f"dd if=/root/file of=/dev/null iflag=direct bs=4k count={SECONDS * OPERATIONS}"
        yield Result("disk, operations", bash(node, script))


def answer(client: socket.socket) -> None:
    """Reads a line with two numbers, and then receives and sends that many bytes."""
    with client, client.makefile("rb") as reader:
        up, down = map(int, reader.readline().split())
        reader.read(up)
        client.sendall(bytes(down))


def serve(listener: socket.socket) -> None:
    while True:
        background(answer, listener.accept()[0])


def tcp(node: Node) -> Iterator[Result]:
    background(serve, socket.create_server(("127.0.0.1", SOURCE)))
    for count in 1, 16:
        for name, up, down in ("in", 0, AMOUNT // count), ("out", AMOUNT // count, 0):
            one = f"(echo {up} {down}; head -c {up} /dev/zero; cat >/dev/null) <>/dev/tcp/{HOST}/{SOURCE} >&0"
            yield Result(f"TCP {name}, {count} at once", bash(node, f"{one} & " * count + "wait"))


def flood(server: socket.socket) -> None:
    """Sends packets at three times the limit to the first client."""
    guest = server.recvfrom(1)[1]
    end = time.monotonic() + 2 * SECONDS
    while time.monotonic() < end:
        for _ in range(3 * NETWORK_RATE // PACKET // 100):
            server.sendto(bytes(PACKET), guest)
        time.sleep(0.01)


def udp(node: Node) -> Iterator[Result]:
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", SINK))
        server.settimeout(SECONDS)
        bash(node, f"dd if=/dev/zero bs={PACKET} >/dev/udp/{HOST}/{SINK} 2>&1 & echo $! >/run/sender")
        yield Result("UDP out", timed(receive, server))
        bash(node, "kill $(</run/sender)")

    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("127.0.0.1", SOURCE))
    background(flood, server)
    script = f"echo; timeout {2 * SECONDS} dd of=/dev/null bs={PACKET} count={AMOUNT // PACKET}"
    yield Result("UDP in", bash(node, f"({script}) <>/dev/udp/{HOST}/{SOURCE} >&0"))


def receive(source: socket.socket) -> None:
    """Receives `AMOUNT` bytes."""
    left = AMOUNT
    while left > 0:
        if not (received := source.recv(MIB)):
            raise EOFError(f"{left} bytes are missing")
        left -= len(received)


def send(sink: socket.socket) -> None:
    """Sends `AMOUNT` bytes, and waits until the other side has them."""
    sink.sendall(bytes(AMOUNT))
    sink.shutdown(socket.SHUT_WR)
    sink.recv(100)


def ports_and_group(node: Node) -> Iterator[Result]:
    for port, program in (SOURCE, f"head -c {AMOUNT} /dev/zero"), (SINK, "wc -c"):
        bash(node, f"setsid busybox nc -ll -p {port} -e {program} &>/dev/null &")
        node.call("vm", "wait", "v", f"--for=port:{port}")

    ports = {one["guestPort"]: one["port"] for one in node.json("vm", "show", "v")["ports"]}
    for name, port, work in ("in", SINK, send), ("out", SOURCE, receive):
        with socket.create_connection(("127.0.0.1", ports[port])) as connection:
            yield Result(f"published port {name}", timed(work, connection))

    node.call("vm", "resume", "peer")
    yield Result("group in", timed(node.shell, "peer", f"head -c {AMOUNT} /dev/zero | busybox nc 10.87.0.1 {SINK}"))
    yield Result("group out", timed(node.shell, "peer", f"busybox nc 10.87.0.1 {SOURCE} >/dev/null"))
    node.call("vm", "pause", "peer")


def results(node: Node) -> Iterator[Result]:
    yield from disk(node)
    with limit(node, "network-rate", f"{NETWORK_RATE >> 10}K"):
        yield from tcp(node)
        yield from ports_and_group(node)
        yield from udp(node)


def pauses(node: Node) -> None:
    """Captures a guest that writes as fast as it may."""
    for name, flags in ("direct", "oflag=direct conv=notrunc"), ("cached", "conv=notrunc,fsync"):
        write = f"dd if=/dev/zero of=/root/file bs=1M count=100 {flags}"
        bash(node, f"touch /run/busy; flock /run/writer sh -c 'while [ -e /run/busy ]; do {write}; done' &>/dev/null &")
        for rate in "none", f"{DISK_RATE // MIB}M":
            with limit(node, "disk-rate", rate):
                times = [pause(node) for _ in range(CAPTURES)]
            print(f"pause, {name} writes, limit {rate}: median {median(times):.0f} ms, at most {max(times):.0f} ms")
        bash(node, "rm /run/busy; flock /run/writer true")


def pause(node: Node) -> float:
    time.sleep(3)
    fork = node.json("fork", "v", "--name", "child", "--paused")
    node.call("vm", "rm", "--force", "child")
    return float(fork["pauseMs"])


def main() -> None:
    program, images, logs = (Path(argument).resolve() for argument in sys.argv[1:])
    missed = []
    with running(program, logs) as node:
        node.call("volume", "create", "data", "--size=1G")
        options = ["--group=app", f"--publish={SOURCE}", f"--publish={SINK}", "--volume=/data=data"]
        node.boot("v", images / "debian", "1G", options=[*options, "--egress=all"])
        node.boot("peer", images / "tiny", "256M", options=["--group=app"])
        node.call("vm", "pause", "peer")

        for result in results(node):
            share = SECONDS / result.seconds
            print(f"{result.name}: {share:.0%} of the limit")
            if abs(share - 1) > 0.2:
                missed.append(result.name)
        pauses(node)

    if missed:
        sys.exit(f"not within a fifth of the limit: {'; '.join(missed)}")


if __name__ == "__main__":
    main()
