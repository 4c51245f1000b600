"""Compose projects, through the command line and the Python package."""

import base64
import json
import os
import subprocess
import urllib.request

import forkypig
import pytest

from frameworks.projects import LOGIN, MIRROR, PRIVATE, SECONDS, write
from support import data, fp, until

SIZE = {"cpus": 1, "memory_mib": 1280}
# As an editor on Windows saves them.
SHOP = {
    "compose.yaml": f"""\ufeff# The shop, without $UNRELATED
services:
  web:
    build: {{context: web, args: {{COLOUR: "${{COLOUR}}"}}}}
    environment: {{WORD: "${{WORD:?}}", PLACE: base}}
    depends_on: {{setup: {{condition: service_completed_successfully}}}}

  setup:
    image: {PRIVATE}/secret
    command: "true"
  debug:
    image: small
    command: sleep infinity
    profiles: [debug]
  unused:
    image: missing
    profiles: [other]
""",
    "compose.override.yaml": "services:\n  web:\n    environment: {PLACE: override}\n",
    ".env": "# Defaults\nCOLOUR=pink\n\nWORD=file\n",
    "web/Dockerfile": f"""ARG REGISTRY={PRIVATE}
FROM $REGISTRY/secret
ARG COLOUR
RUN mkdir /srv && echo $COLOUR >/srv/colour && ln -s /srv /link
USER user
WORKDIR /home/user
CMD echo started; exec httpd -f -p 8080 -h /srv
""",
}


def run(*words, stdin="", **variables):
    command = [os.environ["FPAGENT"], *map(str, words)]
    return subprocess.run(command, input=stdin, capture_output=True, text=True, env=os.environ | variables)


def test_a_project_is_built_once_and_its_services_are_reached(tmp_path):
    shop = write(tmp_path / "shop", {name: text.replace("\n", "\r\n") for name, text in SHOP.items()})
    login = base64.b64encode(":".join(LOGIN).encode()).decode()
    write(tmp_path, {"config.json": json.dumps({"auths": {PRIVATE: {"auth": login}}})})

    def build():
        built = run(
            "image", "build", "--compose", shop, "--profile", "debug", "--memory", "1280M", "--egress", "public",
            "--registry-mirror", f"http://{MIRROR}", "--ready-timeout", f"{SECONDS}s",
            WORD="shell", UNRELATED="private", DOCKER_CONFIG=str(tmp_path), XDG_CACHE_HOME=str(tmp_path),
        )
        assert built.returncode == 0, built.stderr
        return built.stderr

    build()
    assert build().count("unchanged") == 3

    fp("fork", "@shop", "--name", "v", "--node", "node2")
    try:
        reach_services(tmp_path)
        everything = fp("exec", "v", "--", "sh", "-c", "env; grep -rs . /root /etc/forkypig /etc/docker /project; :")
        assert not [secret for secret in (LOGIN[1], login, "private") if secret in everything]
    finally:
        fp("vm", "rm", "--force", "v")


def reach_services(folder):
    script = "echo $(whoami) $PWD $WORD $PLACE $ADDED $(cat); exit 3"
    ran = run("exec", "v", "-is", "web", "-e", "ADDED=a b", "--", "sh", "-c", script, stdin="input")
    assert (ran.returncode, ran.stdout) == (3, "user /home/user shell override a b input\n"), ran.stderr
    assert "the VM has debug setup web" in run("exec", "v", "-s", "unused", "--", "true").stderr
    assert fp("logs", "v", "-s", "web") == "started\n"

    # The service has started before the fork, and has the library and the raised counter.
    script = "grep -q reseed.so /proc/1/maps && od -An -tu4 /dev/sysgenid"
    assert int(fp("exec", "v", "-s", "web", "--", "sh", "-c", script)) > 1

    assert run("exec", "v", "-s", "debug", "--timeout", "20s", "--", "sh", "-c", "sleep 777; :").returncode == 124
    until(lambda: "sleep 777" not in fp("exec", "v", "-s", "debug", "--", "ps"))

    # The link is absolute, so it must be followed within the container.
    fp("cp", "-s", "web", write(folder / "pages", {"page": "oink\n"}), "v:/link/")
    fp("cp", "-s", "web", "v:/srv/.", folder / "copy")
    assert (folder / "copy/pages/page").read_text() == "oink\n"
    assert fp("cp", "-s", "web", "v:/link/colour", "-") == "pink\n"

    command = [os.environ["FPAGENT"], "forward", "v", "-s", "web", "8099:8080"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as forward:
        try:
            assert b"forwarding" in forward.stdout.readline()
            assert urllib.request.urlopen("http://127.0.0.1:8099/pages/page").read() == b"oink\n"
        finally:
            forward.terminate()


def test_python_builds_with_a_login_and_reports_a_sick_service(tmp_path):
    service = {"image": f"{PRIVATE}/secret", "command": ["sh", "-c", "echo the last words; exec sleep infinity"]}

    def build(check, logins):
        health = {"test": ["CMD", check], "interval": "3s", "retries": 1, "timeout": "2m"}
        write(tmp_path, {"compose.yaml": json.dumps({"services": {"app": service | {"healthcheck": health}}})})
        return cluster.build("app", forkypig.Compose(tmp_path, ready_timeout=SECONDS, **SIZE), logins=logins)

    with forkypig.Cluster() as cluster:
        with pytest.raises(forkypig.BuildError, match=f"{PRIVATE}/secret"):
            build("true", {"docker.io": LOGIN})
        with pytest.raises(forkypig.BuildError, match="(?s)the last words.*the service app is unhealthy"):
            build("false", {PRIVATE: LOGIN})

        with build("true", {PRIVATE: LOGIN}).fork()[0] as vm:
            assert vm.run("whoami", service="app", user="user").stdout == b"user\n"
    assert data("snapshot", "show", "app")["replicas"] == 2


def test_files_from_outside_digests_and_the_users_own_images_arrive(tmp_path, monkeypatch):
    query = ["skopeo", "inspect", "--tls-verify=false", "--creds", ":".join(LOGIN), f"docker://{PRIVATE}/secret"]
    pinned = f"{PRIVATE}/secret:any@{json.loads(subprocess.check_output(query))['Digest']}"
    write(tmp_path, {"data/file": "oink", "tasks/one/Dockerfile": f"FROM {pinned}\nCOPY Dockerfile /built\n"})
    folder = write(tmp_path / "tasks/one", {"compose.yaml": f"""services:
      built: {{build: ., image: mine, command: "true", network_mode: none}}
      app:
        image: {pinned}
        command: sleep infinity
        user: user
        environment: [WORD]
        volumes: [../../data:/relative, "$PWD/../../data:/absolute", ../new:/new, /var/run/docker.sock:/socket]
    """})
    os.chown(tmp_path / "data", 1000, 1000)
    monkeypatch.setenv("WORD", "shell")

    with forkypig.Cluster() as cluster:
        project = forkypig.Compose(folder, ready_timeout=SECONDS, **SIZE)
        with cluster.build("outside", project, logins={PRIVATE: LOGIN}).fork()[0] as vm:
            script = "cp /relative/file /relative/copy && test -S /socket && echo $WORD $(cat /absolute/copy)"
            assert vm.run(script, service="app").stdout == b"shell oink\n"
            assert b"compose.yaml" in vm.run("ls /project/one/").stdout

            # From here on, the Docker of that VM is the user's.
            write(tmp_path, {"bin/docker": f'#!/bin/sh\nexec "$FPAGENT" exec {vm.id} -- docker "$@"\n'})
            monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
            vm.run(f"docker tag {pinned} {MIRROR}/renamed")
            use_own_images(cluster, tmp_path)

        write(folder, {"compose.yaml": "services: {app: {image: small, volumes: [/run/none:/none]}}"})
        with pytest.raises(forkypig.BuildError, match='"/run/none", which has not reached the VM'):
            cluster.build("outside", project)


def test_an_image_is_not_pulled_against_its_policy(tmp_path):
    write(tmp_path, {"compose.yaml": "services: {app: {image: small, pull_policy: never}}"})
    with forkypig.Cluster() as cluster, pytest.raises(forkypig.BuildError, match="pull_policy is never"):
        cluster.build("never", forkypig.Compose(tmp_path, ready_timeout=SECONDS, **SIZE))


def use_own_images(cluster, folder):
    """`mine` was never in a registry. `renamed` has a digest, but its registry lacks it."""
    text = f"FROM {MIRROR}/renamed\nCOPY --from=mine /built /\nRUN grep secret /built"
    cluster.build("own", forkypig.Dockerfile(None, text=text, idle_command=["true"], cpus=1, memory_mib=256))

    own = write(folder / "own", {"compose.yaml": f"""services:
      built: {{image: mine, command: grep secret /built, network_mode: none}}
      renamed: {{image: {MIRROR}/renamed, command: "true", network_mode: none}}
    """})
    built = run(
        "image", "build", "--compose", own, "-t", "own-services", "--memory", "1280M", "--egress", "public",
        "--registry-mirror", f"http://{MIRROR}", "--ready-timeout", f"{SECONDS}s", XDG_CACHE_HOME=str(folder),
    )
    assert (built.returncode, built.stderr.count("from your Docker")) == (0, 2), built.stderr


@pytest.mark.parametrize("text, words", [
    ("FROM docker-archive:/etc/passwd", "push it to a registry"),
    ("FROM small\nADD git://127.0.0.1/a.git /a", "RUN git clone"),
    ("FROM small\nCOPY link /a", "leads out of the directory"),
])
def test_a_node_builds_nothing_from_its_own_files(tmp_path, text, words):
    (tmp_path / "link").symlink_to("/etc/passwd")
    with forkypig.Cluster() as cluster, pytest.raises(forkypig.BuildError, match=words):
        cluster.build("nosy", forkypig.Dockerfile(tmp_path, text=text, cpus=1, memory_mib=256))
