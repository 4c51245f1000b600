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
