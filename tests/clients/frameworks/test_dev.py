"""`fpagent dev` with a Compose project."""

import json
import os
import subprocess
import urllib.request

from frameworks.projects import MIRROR, SECONDS, write

OPTIONS = ["--memory", "1280M", "--registry-mirror", f"http://{MIRROR}", "--ready-timeout", f"{SECONDS}s"]
SHOP = {
    "forkypig.toml": f"""build = "compose.yaml"
service = "web"
dir = "/srv"
ports = [8000]
options = {json.dumps(OPTIONS)}
""",
    "compose.yaml": """services:
  web:
    image: small
    command: httpd -f -p 80 -h /srv
    volumes: [".:/srv"]
    ports: ["8000:80"]
  api:
    build: api
    init: true
""",
    "index.html": "one",
    "api/Dockerfile": "FROM small\nCOPY . /srv\nCMD httpd -f -p 80 -h /srv\n",
    "api/index.html": "old",
}


def test_services_see_the_worktree_through_mounts_and_copies(tmp_path):
    shop = write(tmp_path / "shop", SHOP)
    subprocess.run(["git", "init", "-q"], cwd=shop, check=True)
    dev = [os.environ["FPAGENT"], "dev"]
    options = {"cwd": shop, "text": True, "env": os.environ | {"XDG_STATE_HOME": str(tmp_path)}}

    def run(script):
        return subprocess.check_output([*dev, "--", "sh", "-ec", script], **options)

    assert run("wget -qO- http://api; echo made >made") == "old"
    assert (shop / "made").read_text() == "made\n"
    write(shop, {"index.html": "two", "api/index.html": "new"})
    assert run("cat index.html; wget -qO- http://api") == "twonew"
    subprocess.run([*dev, "--rm"], check=True, **options)

    with subprocess.Popen([*dev, "--stack"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options) as stack:
        assert urllib.request.urlopen(json.loads(stack.stdout.readline())["url"]).read() == b"two"


def test_a_replacement_keeps_volumes_and_follows_what_compose_has_read(tmp_path):
    shop = write(tmp_path / "shop", {
        "forkypig.toml": SHOP["forkypig.toml"],
        "compose.yaml": """services:
  web:
    build: .
    init: true
    env_file: [conf/.env]
    environment: [FROM_SHELL]
    volumes: [".:/srv", "db:/db", "./uploads:/uploads", /srv/packages]
volumes:
  db:
""",
        "Dockerfile": """FROM small
RUN mkdir /db /state && chown 7 /db /state
VOLUME /state
WORKDIR /srv
COPY deps .
RUN mkdir packages && cp deps packages/
COPY . .
USER 7
CMD sleep 600
""",
        ".gitignore": ".env\nuploads\npackages\n",
        "conf/.env": "KEY=first",
        "conf/code": "one",
        "deps": "1",
    })
    subprocess.run(["git", "init", "-q"], cwd=shop, check=True)
    variables = os.environ | {"XDG_STATE_HOME": str(tmp_path)}

    def fp(*words):
        return subprocess.check_output([os.environ["FPAGENT"], *words], cwd=shop, text=True, env=variables)

    def run(script, *options):
        return fp("dev", *options, "--", "sh", "-ec", script)

    run("echo a >/db/rows; echo b >/state/rows; touch /tmp/mark; echo two >conf/code")
    fp("exec", ".", "--", "sh", "-c", "echo c >uploads/rows")
    write(shop, {"conf/code": "three"})
    assert run("cat conf/code; [ -e /tmp/mark ]", "--restart") == "three"

    write(shop, {"conf/.env": "KEY=second", "deps": "2"})
    variables["FROM_SHELL"] = "set"
    script = "echo $KEY $FROM_SHELL $(cat packages/deps) $(cat /db/rows /state/rows /uploads/rows); [ ! -e /tmp/mark ]"
    assert run(script) == "second set 2 a b c\n"
    fp("dev", "--rm")
