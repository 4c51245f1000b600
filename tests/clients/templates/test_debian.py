import os
import shutil
from collections import defaultdict
from pathlib import Path

from e2b import Sandbox


def test_sudo_and_the_path_of_login_shells(image, build):
    build(image("debian").set_envs({"PATH": "/opt/tools:$PATH"}).run_cmd("sudo touch /made"), "debian", memory_mb=512)
    with Sandbox.create("debian") as box:
        said = box.commands.run("whoami; sudo whoami; echo ${PATH%%:*}; ls /made .bashrc; touch /usr/local/bin/own")
        assert said.stdout.split() == ["user", "root", "/opt/tools", ".bashrc", "/made"]

        # Harbor's adapter for E2B installs Docker's package, and expects its service to run.
        assert "Server:" in box.commands.run("docker version", user="root").stdout


def test_failed_packages_are_tried_again_and_other_steps_stay_cached(image, build):
    """The image's apt has no sources."""
    for is_first in True, False:
        log = build(image("debian").run_cmd("echo ran"), "offline", memory_mb=512)
        assert any(line.startswith("installing") for line in log)
        assert any("the next build tries again" in line for line in log)
        assert ("ran" in log) == is_first


def test_the_programs_of_a_start_command_draw_their_own_random_numbers(image, build, tmp_path):
    shutil.copytree(Path(__file__).parents[2] / "tests/guests/reseeding", tmp_path / "programs")
    start = "cd /programs; sudo python3 draw.py 7001 & node draw.mjs 7003"
    draw = "cat </dev/tcp/127.0.0.1/7001 && cat </dev/tcp/127.0.0.1/7003"
    recipe = image("debian").copy("programs", "/programs").set_start_cmd(start, f"bash -c '{draw}'")
    build(recipe, "random", cpu_count=2, memory_mb=1024)

    forks, values = int(os.environ.get("FP_FORKS", 3)), defaultdict(set)
    for _ in range(forks):
        with Sandbox.create("random") as box:
            for line in box.commands.run(draw).stdout.splitlines():
                name, value = line.split(" ", 1)
                values[name].add(value)

    repeating = {name for name, drawn in values.items() if len(drawn) < forks}
    assert {"ssl", "random.random", "crypto.randomUUID", "Math.random"} <= values.keys()
    assert repeating == {"random.Random()", "numpy.random.default_rng()", "vm.runInNewContext"}
