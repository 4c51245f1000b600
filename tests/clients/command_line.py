"""Runs E2B's command line, @e2b/cli."""

import json
import os
import subprocess

import pytest

from support import REPOSITORY

PROGRAM = REPOSITORY / "tests/clients/node_modules/.bin/e2b"
NEEDS_NODE = pytest.mark.skipif("FP_TEST_WITHOUT_NODE" in os.environ, reason="needs Node.js")


def e2b(*words, code=0):
    done = subprocess.run([PROGRAM, *words], capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=900)
    assert done.returncode == code, done
    return done.stdout


def listed(*words):
    return json.loads(e2b(*words, "--format", "json"))
