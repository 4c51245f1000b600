"""E2B's client, at its default settings, with a cluster that takes no VMs."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from e2b import RateLimitException, Sandbox, SandboxException

from support import ADDRESSES, data, fp, until


@contextmanager
def cordoned(*nodes):
    for node in nodes:
        fp("node", "cordon", node)
    try:
        yield
    finally:
        for node in nodes:
            fp("node", "uncordon", node)


def vms():
    return data("vm", "ls")["items"]


def queued():
    return data("status")["queuedRequests"]


def post(path, body):
    """Sends a request, and returns its open connection."""
    host, port = ADDRESSES[0].split(":")
    connection = socket.create_connection((host, port))
    headers = f"Host: {host}\r\nX-API-Key: {os.environ['E2B_API_KEY']}\r\nContent-Length: {len(body)}"
    connection.sendall(f"POST {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}".encode())
    return connection


def test_a_create_waits_for_room():
    with ThreadPoolExecutor() as pool:
        with cordoned("node1", "node2"):
            creating = pool.submit(Sandbox.create)
            until(lambda: queued() == 1)
        assert creating.result().kill()


def test_the_client_is_told_before_its_time_out():
    with cordoned("node1", "node2"), pytest.raises(RateLimitException, match="no capacity for 4. s.*try again later"):
        Sandbox.create()


def test_what_can_never_fit_does_not_wait():
    with pytest.raises(SandboxException, match="400.*does not fit"):
        Sandbox.create("tiny", memory_mb=1 << 20)


def test_a_fork_leaves_a_full_node():
    with Sandbox.create() as parent, cordoned(vms()[0]["node"]):
        (child,) = parent.fork(count=1)
        assert {vm["node"] for vm in vms()} == {"node1", "node2"}
        child.kill()


def test_a_client_that_has_gone_leaves_nothing():
    with cordoned("node1", "node2"):
        with post("/sandboxes", '{"templateID": "base"}'):
            until(lambda: queued() == 1)
        until(lambda: queued() == 0)

    with Sandbox.create() as parent:
        with post(f"/sandboxes/{parent.sandbox_id}/fork", '{"count": 40}'):
            until(lambda: len(vms()) == 41)
        until(lambda: len(vms()) == 1)
