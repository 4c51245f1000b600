"""Answers each connection to a port with a value of each generator, under the name that the manual gives it."""
import os
import random
import secrets
import socket
import ssl
import sys
import tempfile
import uuid

import numpy.random  # type: ignore

if sys.argv[2:] == ["seeded"]:
    random.seed(42)
    numpy.random.seed(42)
    GENERATORS = {"random.seed(42)": random.random, "numpy.random.seed(42)": numpy.random.rand}
else:
    GENERATORS = {
        "os.urandom": lambda: os.urandom(16).hex(),
        "secrets": secrets.token_hex,
        "uuid.uuid4": uuid.uuid4,
        "ssl": lambda: ssl.RAND_bytes(16).hex(),
        # These two return a value that the previous call has drawn ahead.
        "random.gauss": lambda: random.gauss(0, 1),
        "numpy.random.randn": numpy.random.randn,
        "random.random": random.random,
        "random.randrange": lambda: random.randrange(2 ** 64),
        "numpy.random.rand": numpy.random.rand,
        "tempfile": tempfile.mktemp,
        "random.Random()": random.Random().random,
        "numpy.random.default_rng()": numpy.random.default_rng().random,
    }

server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
while True:
    with server.accept()[0] as client:
        client.sendall("".join(f"{name} {draw()}\n" for name, draw in GENERATORS.items()).encode())
