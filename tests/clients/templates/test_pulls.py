"""The package forkypig has a node import container images. tests/tests/guests/pulls.rs pushes the image."""

import asyncio
import os

import forkypig
import pytest

from support import fp, new_key

IMAGE = f"docker://{os.environ['FP_REGISTRY']}/app"
LOGIN = ("ann", "sesame")


def test_pulls_at_once_give_one_image_which_then_needs_no_registry():
    lines = []

    async def pull_at_once():
        async with forkypig.aio.Cluster() as cluster:
            pulls = (cluster.pull_image(IMAGE, login=LOGIN, progress=lines.append) for _ in range(10))
            return await asyncio.gather(*pulls)

    [name] = set(asyncio.run(pull_at_once()))
    assert name.startswith("app-")
    assert f"importing the image {name}" in lines

    # The registry refuses all requests without a login.
    with forkypig.Cluster() as cluster, cluster.create("app", image=f"{IMAGE}:latest") as vm:
        assert vm.run("printf $VERSION").stdout == b"1"
        assert cluster.pull_image(IMAGE, refresh=True, login=LOGIN) == name
        with pytest.raises(forkypig.Error, match="cannot pull"):
            cluster.pull_image(IMAGE, refresh=True)


def test_another_owner_needs_a_login_and_a_limit_that_allows_the_registry():
    with forkypig.Cluster(key=new_key("bob")) as cluster:
        with pytest.raises(forkypig.Error, match="cannot be reached"):
            cluster.pull_image(IMAGE, login=LOGIN)

        fp("limit", "set", "bob", "--egress", "all")
        with pytest.raises(forkypig.Error, match="cannot pull"):
            cluster.create("app", image=IMAGE)

        fp("limit", "set", "bob", "--egress", "none")
        with pytest.raises(forkypig.Error, match="cannot be reached"):
            cluster.pull_image(IMAGE, login=LOGIN)


def test_only_images_in_registries_are_pulled():
    with forkypig.Cluster() as cluster:
        with pytest.raises(ValueError, match="fpagent image import"):
            cluster.create("app", image="oci:layout")
        with pytest.raises(forkypig.Error, match="REGISTRY/NAME:TAG"):
            cluster.pull_image("docker://")
