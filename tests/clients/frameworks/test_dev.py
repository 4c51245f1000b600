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
