from concurrent.futures import ThreadPoolExecutor

import pytest
from e2b import BuildException, Sandbox, Template
from support import data


def test_twenty_builds_run_each_step_once(image, build):
    def one(number):
        recipe = image().run_cmd("echo ran common").run_cmd(f"echo ran {number} | busybox tee own")
        return build(recipe.set_start_cmd("true", f"echo ran ready {number}"), f"crowd-{number}")

    with ThreadPoolExecutor(20) as pool:
        lines = [line.strip() for log in pool.map(one, [*range(5)] * 4) for line in log]
    own = [f"ran {kind}{number}" for kind in ["", "ready "] for number in range(5)]
    assert sorted(line for line in lines if line.startswith("ran ")) == sorted(["ran common", *own])
    assert sorted(line.split()[2] for line in lines if line.startswith("converting layer")) == ["1", "2"]
    for number in range(5):
        with Sandbox.create(f"crowd-{number}") as box:
            assert box.files.read("own") == f"ran {number}\n"


def test_a_lost_node_fails_its_build(image, build):
    """The caller kills the build's node."""
    with pytest.raises(BuildException, match=r"node node\d was lost or restarted during the build"):
        build(image("web").run_cmd("echo asleep; busybox sleep 600"), "lost")
    build(image("web").run_cmd("true"), "lost")


def test_before_an_upgrade(image, build):
    build(image().run_cmd("echo ran | busybox tee note"), "old")
    with Sandbox.create("old") as box:
        assert data("vm", "show", box.sandbox_id[:26])["cpuModel"] == "portable"


def test_after_an_upgrade(image, build):
    """The caller's new QEMU only claims another version, and loads no snapshot. So the builds end before their fork."""
    for recipe in image().run_cmd("echo ran | busybox tee note"), Template().from_template("old"):
        with pytest.raises(BuildException, match="exit status 7"):
            build(recipe.run_cmd("busybox grep ran note && exit 7"), "new")
