"""Sandboxes of container images, without a call of Template.build."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from e2b import Sandbox, SandboxException

from support import URLS, data

PATIENT = {"forkypig.buildSeconds": "600"}


@pytest.fixture
def registry(images):
    images.is_public = True
    return f"127.0.0.1:{images.server_address[1]}"


def test_many_requests_through_all_nodes_share_one_build(registry):
    image = f"{registry}/web"

    def create(number):
        # Half of them ask as slime does.
        template, metadata = (image, {}) if number < 2 else (None, {"example.io/image": image, "example.io/size": "md"})
        metadata |= PATIENT | {"forkypig.checkpoints": "true"}
        with Sandbox.create(template, metadata=metadata, request_timeout=700, api_url=URLS[number % 2]) as sandbox:
            folder = sandbox.commands.run("pwd").stdout
            assert data("log", sandbox.sandbox_id)["items"][0]["command"] == "pwd"
            return folder

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(create, range(4))) == ["/srv\n"] * 4
    assert create(0) == "/srv\n"
    assert len(data("template", "builds")["items"]) == 1


def test_errors_say_what_to_do(registry):
    with pytest.raises(SandboxException, match="cannot build a template of the image"):
        Sandbox.create(f"{registry}/missing")
    with pytest.raises(SandboxException, match="docker.io/python"):
        Sandbox.create("python:3.12")
