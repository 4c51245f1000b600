from concurrent.futures import ThreadPoolExecutor

import pytest
from e2b import BuildException, Sandbox


def test_twenty_builds_run_each_step_once(image, build):
    def one(number):
        recipe = image().run_cmd("echo ran common").run_cmd(f"echo ran {number} | busybox tee own")
        return build(recipe.set_start_cmd("true", f"echo ran ready {number}"), f"crowd-{number}")

    with ThreadPoolExecutor(20) as pool:
        lines = [line.strip() for log in pool.map(one, [*range(5)] * 4) for line in log]
    own = [f"ran {kind}{number}" for kind in ["", "ready "] for number in range(5)]
    assert sorted(line for line in lines if line.startswith("ran ")) == sorted(["ran common", *own])
    assert lines.count("importing the image") == 1
    for number in range(5):
        with Sandbox.create(f"crowd-{number}") as box:
            assert box.files.read("own") == f"ran {number}\n"


def test_a_lost_node_fails_its_build(image, build):
    """The caller kills the build's node."""
    with pytest.raises(BuildException, match=r"node node\d was lost or restarted during the build"):
        build(image("web").run_cmd("echo asleep; busybox sleep 600"), "lost")
    build(image("web").run_cmd("true"), "lost")
