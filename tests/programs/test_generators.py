"""Checks that the library reseeds generators that the guests of the other tests lack. test_programs.py has the setup."""
import os
import subprocess
from pathlib import Path

import pytest
from test_programs import HERE, INSTALLED, MODULES, PRELOAD, PYTHON

OPENSSL_4 = INSTALLED.parent / "openssl/lib/libcrypto.so.4"
OFF = {"FORKYPIG_RESEED": "off"}


def run(command: list[str | Path], variables: dict[str, str], directory: Path) -> str:
    """Runs the command as process 1, and returns its output."""
    environment = {**os.environ, **PRELOAD, "NODE_PATH": str(MODULES), "OPENBLAS_NUM_THREADS": "1", **variables}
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
    assert run(command, OFF, tmp_path) == generator
    assert run(command, {}, tmp_path) == ""


@pytest.mark.parametrize(("options", "worker", "expected"), [
    ([], "", "pid -"),
    (["--no-deprecation"], "", "pid --no-deprecation -"),
    (["--env-file=plain.env"], "", "pid --env-file=plain.env -"),
    (["--env-file=options.env"], "", "random randomInt randomUUIDv7 randomUUID pid --env-file=options.env --no-warnings"),
    ([], "{}", "pid -"),
    ([], '{"env": {}}', "pid -"),
    ([], '{"env": {"NODE_OPTIONS": "--no-warnings"}}', "pid --no-warnings"),
    ([], '{"execArgv": ["--no-deprecation"]}', "pid --no-deprecation -"),
])
def test_node_is_reseeded_and_keeps_its_options(options: list[str], worker: str, expected: str, tmp_path: Path) -> None:
    (tmp_path / "plain.env").write_text("PORT=80\n")
    (tmp_path / "options.env").write_text("NODE_OPTIONS=--no-warnings\n")
    assert run(["node", *options, HERE / "clone.cjs", worker], {}, tmp_path) == expected


def test_node_is_left_alone_if_reseeding_is_off(tmp_path: Path) -> None:
    repeated = run(["node", HERE / "clone.cjs"], OFF, tmp_path)
    assert repeated == "random randomBytes randomInt randomUUIDv7 randomUUID pid -"
