"""The agent is killed while it pulls an image, and while it installs the tools of a template."""

import os
from pathlib import Path

import forkypig
import pytest
from e2b import BuildException, Template
from test_tools import BASE, file, has_warning, installed, output

from support import data, fp, until

DATA = Path(os.environ["FP_DATA_DIR"])


def kill_agent():
    """The caller kills and restarts the agent, and then removes the file."""
    request = DATA.with_suffix(".kill")
    request.touch()
    until(lambda: not request.exists())


def is_idle():
    return not (data("vm", "ls")["items"] or data("lease", "ls")["items"] or any(DATA.glob("builds/work/*")))


def test_a_killed_pull_is_repeated_by_the_client_and_leaves_nothing(images):
    images.push("pulled", BASE, file("task", "whole"))
    image = f"docker://127.0.0.1:{images.server_address[1]}/pulled"
    # The configuration and the first layer come before.
    images.before_download = lambda: images.downloads.total() == 3 and kill_agent()

    with forkypig.Cluster() as cluster:
        name = cluster.pull_image(image, login=("ann", "sesame"))
        assert max(images.downloads.values()) == 2
        with cluster.create("pulled", image=name) as vm:
            assert vm.run(["busybox", "cat", "/task"]).stdout == b"whole\n"

    fp("image", "rm", name)
    until(lambda: is_idle() and not any(DATA.glob("images/*")))


def test_a_killed_installation_is_not_taken_for_a_complete_one(images, build):
    hook = file("etc/apt/hook", "[ $6 = sudo ] || [ $(nproc) = 2 ] || busybox sleep 600")
    recipe = images.push("killed", BASE + hook, file("task", 1))

    with pytest.raises(BuildException, match="lost or restarted"):
        Template.build(recipe, "killed", cpu_count=1, memory_mb=256,
                       on_build_logs=lambda entry: installed([entry.message]) == ["jq"] and kill_agent())
    until(is_idle)

    log = build(recipe, "killed", cpu_count=2)
    assert "jq" in installed(log) and not has_warning(log)
    assert output("killed", "git; jq") == "git\njq\n"
