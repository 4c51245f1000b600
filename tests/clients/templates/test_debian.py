from e2b import Sandbox


def test_sudo_and_the_path_of_login_shells(image, build):
    build(image("debian").set_envs({"PATH": "/opt/tools:$PATH"}).run_cmd("sudo touch /made"), "debian", memory_mb=512)
    with Sandbox.create("debian") as box:
        said = box.commands.run("whoami; sudo whoami; echo ${PATH%%:*}; ls /made .bashrc; touch /usr/local/bin/own")
        assert said.stdout.split() == ["user", "root", "/opt/tools", ".bashrc", "/made"]
