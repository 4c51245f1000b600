import pytest

from support import REPOSITORY, data, fp


@pytest.fixture(scope="session", autouse=True)
def template():
    """The snapshot `desktop`, on a base that has its packages already. Chromium would call its maker's servers."""
    if any(one["name"] == "desktop" for one in data("snapshot", "ls")["items"]):
        return
    base = f"BASE=docker-archive:{REPOSITORY}/.local/image/container/desktop.tar"
    fp("image", "build", "-t", "desktop", "--memory", "2G", "--screen", "1280x800", "--build-arg", base,
       "--egress", "none", "--ready-timeout", "15m", REPOSITORY / "deploy/templates/desktop")
