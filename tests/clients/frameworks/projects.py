"""Registries with the images of deploy/build-container.sh, and tasks that use them.

The agents run in a network namespace of their own, with MIRROR as their mirror of Docker Hub.
"""

import json
import shutil
import socket
import subprocess
from contextlib import contextmanager

from support import REPOSITORY, until

MIRROR = "127.0.0.1:5000"
PRIVATE = "127.0.0.1:5001"
LOGIN = ("ann", "sesame")
PASSWORDS = "ann:$2b$04$NTSsXwtRnQf2mkzxa5tZwek46fcgtAwUl/sFi49zKjWsJ7xjc9RDa\n"
# In emulation, and beside other builds.
SECONDS = 3000
# Trials, and so builds. Docker gives a health check 30 s to start, and leaves a late one running. An emulated guest
# with a small share of a processor misses that, and never catches up.
AT_ONCE = 2

# PostgreSQL, and a web server that adds a row for each request and answers with the sum of all rows.
STACK = """
  db:
    image: postgres
    command: [postgres, -h, '*', -k, /tmp]
    healthcheck: {test: [CMD, pg_isready, -h, /tmp], start_period: 30m, start_interval: 10s, interval: 10m, timeout: 2m}
  web:
    image: postgres
    command: [sh, -c, "psql -h db -c 'create table visits (amount int)' && exec httpd -f -p 8080 -h /srv"]
    volumes: [./site:/srv]
    depends_on: {db: {condition: service_healthy}}
    healthcheck:
      {test: [CMD, wget, -qO-, 'http://127.0.0.1:8080/up'], start_period: 30m, start_interval: 5s, interval: 10m}
"""
VISIT = """#!/bin/sh
echo
psql -h db -Atq -c 'insert into visits values ({number})' -c 'select sum(amount) from visits'
"""


def accepts(address):
    host, port = address.split(":")
    with socket.socket() as connection:
        return connection.connect_ex((host, int(port))) == 0


@contextmanager
def registry(folder, address, **settings):
    folder.mkdir(exist_ok=True)
    storage = {"filesystem": {"rootdirectory": str(folder)}}
    file = folder / "settings.yml"
    file.write_text(json.dumps({"version": "0.1", "http": {"addr": address}, "storage": storage, **settings}))

    program = shutil.which("docker-registry") or REPOSITORY / ".local/docker-registry/usr/bin/docker-registry"
    with subprocess.Popen([program, "serve", file], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            until(lambda: accepts(address))
            yield
        finally:
            server.kill()


def push(image, reference, *options):
    source = f"docker-archive:{REPOSITORY}/.local/image/container/{image}.tar"
    command = ["skopeo", "copy", "-q", "--dest-tls-verify=false", *options, source, f"docker://{reference}"]
    subprocess.run(command, check=True)


@contextmanager
def registries(folder):
    (folder / "users").write_text(PASSWORDS)
    auth = {"htpasswd": {"realm": "test", "path": str(folder / "users")}}
    with registry(folder / "mirror", MIRROR), registry(folder / "private", PRIVATE, auth=auth):
        for image, name in ("docker", "debian:13"), ("small", "small"), ("postgres", "postgres"):
            push(image, f"{MIRROR}/library/{name}")
        push("small", f"{PRIVATE}/secret", "--dest-creds", ":".join(LOGIN))
        yield


def write(folder, files):
    """Creates files. Those that begin with #! are executable."""
    for name, text in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text.encode())
        path.chmod(0o755 if text.startswith("#!") else 0o644)
    return folder


def write_stack(folder, number, file, main):
    """Writes a Compose project with the stack. `main` has the lines of a further service."""
    files = {file: f"services:\n{main}{STACK}", "site/up": "", "site/cgi-bin/visit": VISIT.format(number=number)}
    return write(folder, files)


def write_plain(folder, number):
    """Writes a Dockerfile whose entry point serves the same as the stack, from a file."""
    visit = f"#!/bin/sh\necho\necho {number} >>/tmp/visits\nawk '{{ sum += $1 }} END {{ print sum }}' /tmp/visits\n"
    dockerfile = """FROM small
COPY site /srv
USER user
WORKDIR /home/user
ENTRYPOINT ["sh", "-c", "httpd -p 8080 -h /srv && exec \\"$@\\"", "sh"]
"""
    return write(folder, {"Dockerfile": dockerfile, "site/up": "", "site/cgi-bin/visit": visit})


def write_harbor_task(folder, number, kind):
    """Writes a task that is solved by one visit. A visit of another trial would spoil its sum."""
    settings = f"cpus = 1\nmemory_mb = 256\nbuild_timeout_sec = {SECONDS}\n"
    if kind == "compose":
        main = "  main: {depends_on: {web: {condition: service_healthy}}}"
        write_stack(folder / "environment", number, "docker-compose.yaml", main)
        settings += 'docker_image = "small"\nnetwork_mode = "no-network"\n'
        solution = "wget -qO- http://web:8080/cgi-bin/visit"
    elif kind == "dockerfile":
        write_plain(folder / "environment", number)
        settings += '[environment.healthcheck]\ncommand = "wget -qO- http://127.0.0.1:8080/up"\n'
        solution = '[ "$(whoami) $PWD" = "user /home/user" ] && wget -qO- http://127.0.0.1:8080/cgi-bin/visit'
    else:
        write(folder / "environment", {"number": str(number)})
        settings += 'docker_image = "small"\nworkdir = "/tmp"\nenv = { WORD = "$oink" }\n'
        solution = '[ "$WORD" = \'$oink\' ] && cat number'

    limit = f"timeout_sec = {SECONDS}"
    return write(folder, {
        "task.toml": f'version = "1.0"\n[agent]\n{limit}\n[verifier]\n{limit}\n[environment]\n{settings}',
        "instruction.md": "Visit the server once.",
        "solution/solve.sh": f"#!/bin/bash\n{solution} >>/tmp/answer\n",
        "tests/test.sh": f"#!/bin/bash\necho $(($(</tmp/answer) == {number})) >/logs/verifier/reward.txt\n",
    })
