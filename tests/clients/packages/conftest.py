import json
import os
import subprocess
from pathlib import Path

import forkypig
import pytest

from support import REPOSITORY, fp


@pytest.fixture(scope="session", autouse=True)
def template():
    """Makes `base` of the tiny image."""
    fp("vm", "create", "base", "--image", "tiny", "--node", "node1", "--wait", "--timeout", "5m")
    fp("snapshot", "create", "base", "base")
    fp("vm", "rm", "--force", "base")


@pytest.fixture
def cluster():
    with forkypig.Cluster() as cluster:
        yield cluster


@pytest.fixture
def vm(cluster):
    return cluster.snapshot("base").fork()[0]


@pytest.fixture(autouse=True)
def no_vms_stay():
    yield
    if names := [vm["name"] for vm in json.loads(fp("vm", "ls", "-o", "json"))["items"]]:
        fp("vm", "rm", "--force", *names)


@pytest.fixture(scope="session")
def node(tmp_path_factory):
    """Runs TypeScript in an empty project, in which the packed package is installed."""
    if "FP_TEST_WITHOUT_NODE" in os.environ:
        pytest.skip("Node.js is missing")

    project = tmp_path_factory.mktemp("project")
    (project / "package.json").write_text('{"private": true, "type": "module"}')
    packed = os.environ.get("FP_TEST_NPM_PACKAGE")
    if not packed:
        subprocess.run(["npm", "pack", "--silent", REPOSITORY / "clients/typescript"], cwd=project, check=True)
        [packed] = project.glob("*.tgz")

    versions = json.loads((REPOSITORY / "tests/clients/package.json").read_text())["dependencies"]
    tools = [f"{name}@{versions[name]}" for name in ("typescript", "@modelcontextprotocol/client")]
    subprocess.run(["npm", "install", "--silent", "--prefer-offline", packed, *tools], cwd=project, check=True)

    def run(source, *arguments, check_types=False):
        (project / "main.mts").write_text(source.read_text() if isinstance(source, Path) else source)
        if check_types:
            options = ["--strict", "--noEmit", "--module", "nodenext", "--target", "esnext"]
            subprocess.run(["npx", "tsc", *options, "main.mts"], cwd=project, check=True)
        done = subprocess.run(["node", "--test-reporter", "tap", "main.mts", *arguments], cwd=project,
                              capture_output=True, text=True, timeout=600)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    run.project = project
    return run
