"""Sandboxes and trials follow a tag that moves in its registry."""

import asyncio
import base64
import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from e2b import Sandbox
from forkypig._projects import Dockerfile, read
from forkypig._trials import Trial
from layered import Images
from test_tools import BASE

from support import data, unique

ANSWER_SECONDS = 10
"""How long a gateway shares the answer of a registry."""


def push(images: Images, name: str, version: str) -> str:
    images.push(name, BASE, f"echo {version} >version")
    return f"127.0.0.1:{images.server_address[1]}/{name}"


def pinned(image: str) -> str:
    command = ["skopeo", "inspect", "--tls-verify=false", "--creds=ann:sesame", "--format={{.Digest}}"]
    return f"{image}@{subprocess.check_output([*command, f'docker://{image}'], text=True).strip()}"


def create(image: str) -> Sandbox:
    return Sandbox.create(image, metadata={"forkypig.buildSeconds": "600"}, request_timeout=700)


def version_of(image: str) -> str:
    with create(image) as sandbox:
        return sandbox.files.read("/version").strip()


def builds_of(name: str) -> list[dict[str, str]]:
    return [build for build in data("template", "builds")["items"] if name in build["template"]]


def test_sandboxes(images: Images) -> None:
    images.is_public = True
    name = unique()
    image = push(images, name, "old")
    with create(image) as old, ThreadPoolExecutor(3) as pool:
        assert version_of(image) == "old"
        push(images, name, "new")
        time.sleep(ANSWER_SECONDS)
        assert list(pool.map(version_of, [image] * 3)) == ["new"] * 3
        assert old.files.read("/version") == "old\n"

        first, _ = builds_of(name)
        replaced = data("snapshot", "show", first["snapshot"])
        assert replaced["expiresAt"] and not replaced.get("name") and not replaced.get("tags")

        images.manifests.clear()
        assert list(pool.map(version_of, [image] * 3)) == ["new"] * 3
        assert images.manifests == [b"HEAD"]

    by_digest = pinned(image)
    assert version_of(by_digest) == "new"
    time.sleep(ANSWER_SECONDS)
    images.manifests.clear()
    assert version_of(by_digest) == "new"
    assert not images.manifests

    images.is_silent = True
    begun = time.monotonic()
    assert [version_of(image) for _ in range(2)] == ["new"] * 2
    assert time.monotonic() - begun < 30


def evaluate(task: str, image: str, trials: int = 1) -> set[str]:
    """Runs an evaluation, and returns the versions that its trials have seen."""
    run = unique()
    inputs = read(Dockerfile(None, text=f"FROM {image}", cpus=1, memory_mib=256))

    async def attempt() -> str:
        trial = Trial(task, run)
        await trial.start(task, inputs, egress=None)
        try:
            assert trial._vm
            return (await trial._vm.run(["/usr/bin/busybox", "cat", "/version"])).stdout.text.strip()
        finally:
            await trial.end()

    async def attempts() -> set[str]:
        return set(await asyncio.gather(*(attempt() for _ in range(trials))))

    return asyncio.run(attempts())


def test_trials(
    images: Images, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture,
) -> None:
    task = unique()
    image = push(images, task, "old")
    logins = {"auths": {image.split("/")[0]: {"auth": base64.b64encode(b"ann:sesame").decode()}}}
    (tmp_path / "logins.json").write_text(json.dumps(logins))
    monkeypatch.setenv("FORKYPIG_DOCKER_CONFIG", str(tmp_path / "logins.json"))
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/none.sock")

    assert evaluate(task, image) == {"old"}
    push(images, task, "new")
    assert evaluate(task, image, 3) == {"new"}
    assert data("snapshot", "show", builds_of(task)[0]["snapshot"])["expiresAt"]

    images.manifests.clear()
    assert evaluate(task, image, 3) == {"new"}
    assert images.manifests == [b"HEAD"]
    assert not read(Dockerfile(None, text=f"FROM {pinned(image)}")).tagged_images()

    images.is_silent = True
    begun = time.monotonic()
    assert evaluate(task, image, 3) == {"new"}
    assert time.monotonic() - begun < 30
    assert caplog.text.count("cannot check whether") == 1
    assert len(builds_of(task)) == 2
