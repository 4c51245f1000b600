"""Writes to a SQLite database in a volume, beside other guests.

usage: ledger.py create|write|check

Each transaction adds a row and counts it in another table, so a lost lock shows as a wrong count.
"""

import socket
import sqlite3
import sys
import time
import uuid
from pathlib import Path

COMMITTED = Path("/tmp/committed")


def connect() -> sqlite3.Connection:
    return sqlite3.connect("/work/ledger.db", timeout=170, isolation_level=None)


def create() -> None:
    connect().executescript("CREATE TABLE rows (key, padding); CREATE TABLE total AS SELECT 0 AS count")
    COMMITTED.touch()


def add_row(database: sqlite3.Connection) -> None:
    key = uuid.uuid4().hex
    database.execute("BEGIN IMMEDIATE")
    (count,) = database.execute("SELECT count FROM total").fetchone()
    database.execute("INSERT INTO rows VALUES (?, randomblob(3000))", [key])

    # The test forks the guest here, with the lock and an open journal.
    while Path("/tmp/hold").exists():
        Path("/tmp/holding").touch()
        time.sleep(0.1)

    database.execute("UPDATE total SET count = ?", [count + 1])
    database.execute("COMMIT")
    with COMMITTED.open("a") as committed:
        print(key, file=committed)


def write() -> None:
    database = connect()
    while not Path("/tmp/stop").exists():
        try:
            add_row(database)
        except sqlite3.OperationalError as error:
            print(socket.gethostname(), error, flush=True)
            database.close()
            database = connect()
        time.sleep(0.3)
    print("stopped")


def check() -> None:
    database = connect()
    keys = [key for (key,) in database.execute("SELECT key FROM rows")]
    assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    assert database.execute("SELECT count FROM total").fetchall() == [(len(keys),)]
    assert len(set(keys)) == len(keys)
    assert set(COMMITTED.read_text().split()) <= set(keys)


{"create": create, "write": write, "check": check}[sys.argv[1]]()
