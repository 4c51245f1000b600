"""A template on node1, for the tests of a full cluster."""

import pytest

from support import fp, use_new_key


@pytest.fixture(scope="session", autouse=True)
def template():
    use_new_key()
    fp("vm", "create", "base", "--image", "tiny", "--memory", "128M", "--node", "node1", "--wait")
    fp("snapshot", "create", "base", "base", "--replicas", 1, "--wait")
    fp("vm", "rm", "--force", "base")
