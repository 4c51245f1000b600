import pytest

from support import REPOSITORY, data, fp, shell, use_new_key

pytest_plugins = ["results", "table"]


@pytest.fixture(scope="session", autouse=True)
def key():
    return use_new_key()


@pytest.fixture(scope="session", autouse=True)
def template():
    """The snapshot `base`: Debian with E2B's default user, and web_server.py at port 8000."""
    if any(one["name"] == "base" for one in data("snapshot", "ls")["items"]):
        return
    fp("fork", "@warm-debian", "--name", "base", "--node", "node1", "--egress", "public")
    fp("cp", REPOSITORY / "tests/clients/web_server.py", "base:/")
    shell("base", "useradd -m -s /bin/bash user; git --version; setsid python3 /web_server.py >/dev/null 2>&1 &")
    fp("vm", "wait", "base", "--for", "port:8000")
    fp("snapshot", "create", "base", "base")
    fp("vm", "rm", "--force", "base")


@pytest.fixture
def empty_home(tmp_path, monkeypatch):
    """For E2B's command line: no settings of the user, no colours, and no search for updates."""
    monkeypatch.chdir(tmp_path)
    for name, value in {"HOME": str(tmp_path), "NO_COLOR": "1", "NO_UPDATE_NOTIFIER": "1"}.items():
        monkeypatch.setenv(name, value)
