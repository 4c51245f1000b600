import httpx
import pytest

from support import URL, fp, unique


@pytest.fixture
def vm():
    """The name of a new fork with the web server."""
    name = unique()
    fp("fork", "@base", "--name", name, "--node", "node1")
    yield name
    fp("vm", "rm", "--force", name)


@pytest.fixture
def api(key):
    with httpx.Client(base_url=URL, headers={"authorization": f"Bearer {key}"}, timeout=60) as client:
        yield client


@pytest.fixture
def web(vm, key):
    """A client for the web address of the VM's port."""
    with httpx.Client(base_url=URL, headers={"host": f"8000-{vm}.localhost", "x-api-key": key}, timeout=60) as client:
        yield client
