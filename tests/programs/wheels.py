"""Uses the wheel with native code that the argument names, and prints the results.

test_programs.py makes a test of each `use_` function. Each imports its own wheel, as a program that needs no other.
"""
import io
import os
import sys
import time


def wait_for_forks() -> None:
    """Lets the counter change between a seed and the draws from it."""
    time.sleep(0.02)


def use_awscrt() -> None:
    from awscrt.crypto import RSA, RSAEncryptionAlgorithm
    from cryptography.hazmat.primitives.asymmetric import rsa
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    pem = rsa.generate_private_key(65537, 2048).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    key, padding = RSA.new_private_key_from_pem_data(pem), RSAEncryptionAlgorithm.OAEP_SHA256
    print(key.decrypt(padding, key.encrypt(padding, b"pig")))


def use_coverage() -> None:
    import coverage

    with open("measured.py", "w") as file:
        file.write("import random\nif random.random() > 1:\n    print('never')\n")
    sys.path.insert(0, os.getcwd())
    measurement = coverage.Coverage()
    measurement.set_option("run:core", "ctrace")
    with measurement.collect():
        __import__("measured")
    measurement.report(show_missing=True)


def use_cryptography() -> None:
    from cryptography.fernet import Fernet
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec, ed25519

    print(ed25519.Ed25519PrivateKey.from_private_bytes(bytes(32)).sign(b"pig").hex())
    fernet = Fernet(Fernet.generate_key())
    print(fernet.decrypt(fernet.encrypt(b"pig")))
    key, algorithm = ec.generate_private_key(ec.SECP256R1()), ec.ECDSA(hashes.SHA256())
    signatures = {key.sign(b"pig", algorithm) for _ in range(200)}
    print(len(signatures), {key.public_key().verify(signature, b"pig", algorithm) for signature in signatures})


def use_gevent() -> None:
    from gevent import monkey, spawn
    monkey.patch_all()
    import random
    import subprocess

    random.seed(7)
    wait_for_forks()
    print([task.get() for task in [spawn(random.random) for _ in range(3)]], subprocess.check_output(["echo", "child"]))


def use_grpcio() -> None:
    from concurrent.futures import ThreadPoolExecutor
    import grpc

    methods = {"Shout": grpc.unary_unary_rpc_method_handler(lambda request, _: request.upper())}
    server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("Pig", methods)])
    server.add_insecure_port("unix:socket")
    server.start()
    with grpc.insecure_channel("unix:socket") as channel:
        print(channel.unary_unary("/Pig/Shout")(b"oink"))
    server.stop(1).wait()


def use_lxml() -> None:
    from lxml import etree, html

    page = html.fromstring("<ul><li>one<li class=last>two</ul>")
    print(page.xpath("//li[@class]/text()"), etree.tostring(page))


def use_numba() -> None:
    import random
    import numba
    import numpy

    # Numba recognizes these functions by their identity, and replaces them with its own.
    def draw() -> tuple[float, ...]:
        random.seed(7)
        numpy.random.seed(7)
        return random.random(), random.getrandbits(20), random.gauss(0, 1), numpy.random.rand()

    print(numba.njit(draw)(), draw())


def use_numpy() -> None:
    import copy
    import pickle
    import numpy
    from numpy import random

    print(len(set(random.rand(1000))), random.get_state()[0])
    random.seed(7)
    wait_for_forks()
    state = random.get_state()
    print(random.rand(3), random.standard_normal(3), random.permutation(8))
    random.set_state(state)
    wait_for_forks()
    print(random.rand(3), pickle.loads(pickle.dumps(random.rand))())
    print(copy.deepcopy(random.get_bit_generator()).random_raw())
    print(numpy.linalg.inv(random.default_rng(7).random((3, 3))), random.RandomState(7).randint(100, size=4))


def use_orjson() -> None:
    import uuid
    import orjson

    print(orjson.loads(orjson.dumps({"id": uuid.UUID(int=7), "length": len(orjson.dumps(uuid.uuid4()))})))


def use_pandas() -> None:
    import numpy
    import pandas

    table = pandas.read_csv(io.StringIO("key,value\n" + "".join(f"{n % 3},{n}\n" for n in range(30))))
    numpy.random.seed(7)
    wait_for_forks()
    print(table.sample(4), table.sample(4, random_state=7), table.groupby("key").sum())


def use_pillow() -> None:
    from PIL import Image, ImageFilter

    file = io.BytesIO()
    Image.effect_mandelbrot((64, 64), (-2, -1, 1, 1), 50).filter(ImageFilter.BLUR).save(file, "JPEG")
    print(Image.open(file).resize((4, 4)).tobytes().hex())


def use_psutil() -> None:
    import psutil

    own, child = psutil.Process(), psutil.Popen(["sleep", "60"])
    print(own.name(), own.num_threads(), own.num_fds(), own.open_files())
    print(str(own.pid) == os.readlink("/proc/self"), child.ppid() == own.pid, [one.name() for one in own.children()])
    child.terminate()
    print(child.wait())


def use_pycryptodome() -> None:
    from Crypto.Cipher import AES
    from Crypto.Util.number import getPrime

    print(AES.new(bytes(16), AES.MODE_GCM, nonce=bytes(12)).encrypt_and_digest(b"pig"), getPrime(256).bit_length())


def use_pydantic() -> None:
    import random
    import pydantic

    # It reads the signature of the factory.
    model = pydantic.create_model("Pig", age=(int, ...), luck=(float, pydantic.Field(default_factory=random.random)))
    random.seed(7)
    wait_for_forks()
    print(model.model_validate_json('{"age": "3"}').model_dump_json(), model.model_json_schema())


def use_pynacl() -> None:
    from nacl import public, utils

    key = public.PrivateKey.generate()
    print(public.SealedBox(key).decrypt(public.SealedBox(key.public_key).encrypt(b"pig")))
    print(utils.randombytes_deterministic(16, bytes(32)).hex())


def use_pyyaml() -> None:
    import yaml

    print(yaml.dump(yaml.load("a: &list [1, 2.5]\nb: *list", yaml.CSafeLoader), Dumper=yaml.CSafeDumper))


def use_pyzmq() -> None:
    import zmq

    # libzmq compares process ids to detect os.fork().
    with zmq.Context() as context, context.socket(zmq.REP) as server, context.socket(zmq.REQ) as client:
        server.curve_server = True
        client.curve_serverkey, server.curve_secretkey = zmq.curve_keypair()
        client.curve_publickey, client.curve_secretkey = zmq.curve_keypair()
        server.bind("ipc://socket")
        client.connect("ipc://socket")
        client.send(b"oink")
        server.send(server.recv().upper())
        print(client.recv())


def use_scipy() -> None:
    import numpy
    from scipy import sparse, stats

    numpy.random.seed(7)
    wait_for_forks()
    print(stats.gamma(2).rvs(3), stats.norm.rvs(size=3, random_state=7), sparse.random(3, 3, 0.5).toarray())


def use_uvloop() -> None:
    import asyncio
    from subprocess import PIPE
    import uvloop

    async def shout() -> object:
        child = await asyncio.create_subprocess_shell("tr a-z A-Z", stdin=PIPE, stdout=PIPE)
        return await child.communicate(b"oink"), child.returncode

    print(uvloop.run(shout()))


if __name__ == "__main__":
    sys.stdin.read()
    globals()[f"use_{sys.argv[1]}"]()
