"""Checks that the library reseeds generators that other tests' guests lack. test_programs.py has the setup."""
import os
import subprocess
from pathlib import Path

import pytest
from test_programs import HERE, INSTALLED, PRELOAD, PYTHON

OPENSSL_4 = INSTALLED.parent / "openssl/lib/libcrypto.so.4"
# Adds a byte to the file `asked` whenever OpenSSL asks the kernel for a seed.
COUNT = """
#include <stdio.h>
#include <sys/random.h>
int getentropy(void *seed, size_t size) {
    FILE *file = fopen("asked", "a");
    fputc('.', file);
    fclose(file);
    return getrandom(seed, size, 0) == (ssize_t)size ? 0 : -1;
}
"""


def run(command: list[str | Path], variables: dict[str, str], directory: Path) -> str:
    """Runs the command as process 1, and returns its output."""
    environment = {**os.environ, **PRELOAD, "OPENBLAS_NUM_THREADS": "1", **variables}
    command = ["unshare", "--pid", "--fork", "--kill-child", *command]
    return subprocess.check_output(command, env=environment, cwd=directory, text=True, timeout=120).strip()


@pytest.mark.parametrize("generator", [
    "__import__('cryptography.hazmat.primitives.asymmetric.ed25519', fromlist=['*'])"
    ".Ed25519PrivateKey.generate().private_bytes_raw()",
    f"ctypes.CDLL('{OPENSSL_4}').RAND_bytes(drawn := ctypes.create_string_buffer(8), 8) and drawn.raw",
    "numpy.random.rand()",
], ids=["cryptography", "openssl-4", "numpy"])
def test_a_generator_of_python_is_reseeded(generator: str, tmp_path: Path) -> None:
    command: list[str | Path] = [PYTHON, HERE / "clone.py", generator]
    assert run(command, {"FORKYPIG_RESEED": "off"}, tmp_path) == generator
    assert run(command, {}, tmp_path) == ""


@pytest.mark.parametrize(("start", "worker", "expected"), [
    ("node", "", "-"),
    ("node --no-addons", "", "--no-addons -"),
    ("node --env-file=plain.env", "", "--env-file=plain.env -"),
    ("node --env-file=own.env", "", "random randomInt randomUUID randomUUIDv7 --env-file=own.env --no-warnings"),
    ("node", "{}", "-"),
    ("node", '{"env": {}}', "-"),
    ("node", '{"env": {"NODE_OPTIONS": "--no-warnings"}}', "--no-warnings"),
    ("node", '{"execArgv": ["--no-deprecation"]}', "--no-deprecation -"),
    ("FORKYPIG_RESEED=off node", "", "random randomBytes randomInt randomUUID randomUUIDv7 -"),
])
def test_node_is_reseeded_and_keeps_its_options(start: str, worker: str, expected: str, tmp_path: Path) -> None:
    (tmp_path / "plain.env").write_text("PORT=80\n")
    (tmp_path / "own.env").write_text("NODE_OPTIONS=--no-warnings\n")
    subprocess.run("cc -shared -fPIC -xc - -o count.so".split(), input=COUNT, cwd=tmp_path, text=True, check=True)

    variables = {"LD_PRELOAD": f"./count.so:{PRELOAD['LD_PRELOAD']}"}
    assert run(["env", *start.split(), HERE / "stale.cjs", worker], variables, tmp_path) == expected
