"""Gives each test its own running database: a fork of one server that was started and filled once."""

import json
import socket
from collections.abc import Iterator

import pytest

import forkypig

# SQLite behind a port, with one statement in each connection. Its data is only in the memory of this process.
SERVER = """
import json, socket, sqlite3
database, listener = sqlite3.connect(":memory:"), socket.create_server(("", 5000))
while True:
    with listener.accept()[0] as client:
        if statement := client.makefile().readline():
            client.sendall(json.dumps(database.execute(statement).fetchall()).encode())
"""


def query(vm: forkypig.Vm, statement: str) -> object:
    with vm.forward(5000) as port, socket.create_connection(("127.0.0.1", port)) as server:
        server.sendall(f"{statement}\n".encode())
        return json.load(server.makefile())


@pytest.fixture(scope="session")
def filled() -> Iterator[forkypig.Snapshot]:
    with forkypig.Cluster() as cluster, cluster.create("database", image="debian", memory_mib=512, ttl=3600) as vm:
        vm.write("/root/server.py", SERVER)
        vm.run("setsid python3 /root/server.py >/root/server.log 2>&1 &")
        vm.wait_for_port(5000)
        query(vm, "create table orders (item text)")
        query(vm, "insert into orders values ('apple'), ('truffle')")
        with vm.snapshot("filled", ttl=3600) as snapshot:
            yield snapshot


@pytest.fixture
def db(filled: forkypig.Snapshot) -> Iterator[forkypig.Vm]:
    with filled.fork(ttl=600)[0] as vm:
        yield vm


def test_drop_the_table(db: forkypig.Vm) -> None:
    query(db, "drop table orders")
    assert query(db, "select name from sqlite_master") == []


@pytest.mark.parametrize("item", ["acorn", "turnip"])
def test_add_an_order(db: forkypig.Vm, item: str) -> None:
    query(db, f"insert into orders values ('{item}')")
    assert query(db, "select item from orders") == [["apple"], ["truffle"], [item]]
