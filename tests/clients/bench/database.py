"""Fifty tests that each drop a table, with three ways to get a fresh database. The fixture `db` is the documented one.
"""

from contextlib import contextmanager

import psycopg
import pytest

import forkypig

DATA = """
create table orders as select id, md5(id::text) as note from generate_series(1, 20000) id;
alter table orders add primary key (id)
"""
pytestmark = pytest.mark.parametrize("number", range(50))


def drop(connection):
    assert connection.execute("select max(id) from orders").fetchone() == (20000,)
    connection.execute("drop table orders")
    connection.commit()


@contextmanager
def new_database(number, template):
    with forkypig.Cluster() as cluster, cluster.vm("db").forward(5432) as port:
        server = f"host=127.0.0.1 port={port} user=postgres"
        with psycopg.connect(server, autocommit=True) as admin:
            admin.execute(f"create database t{number} template {template}")
            with psycopg.connect(server, dbname=f"t{number}") as connection:
                yield connection
            admin.execute(f"drop database t{number}")


def test_fork(db, number):
    drop(db)


def test_copied_database(number):
    with new_database(number, "template1") as connection:
        drop(connection)


def test_loaded_database(number):
    with new_database(number, "template0") as connection:
        connection.execute(DATA)
        drop(connection)
