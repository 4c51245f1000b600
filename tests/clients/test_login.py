"""The client-only program with keys. Like test_one_sandbox.py, this runs in CI. The directory `laptop` has proxies."""

import json
import os
import pty
import re
import socket
import subprocess
from contextlib import contextmanager

import forkypig
import pytest

from support import CLIENT, URL, URLS, data, fp, new_key, shell, unique, until


@pytest.fixture(scope="session", autouse=True)
def template():
    fp("vm", "create", "web", "--image", "tiny", "--wait", "--timeout", "5m")


class User:
    """Has a home directory, and no variables of the cluster."""

    def __init__(self, home):
        self.home = home
        self.env = {"HOME": str(home), "PATH": os.environ["PATH"]}

    def attempt(self, *words, input=b"", **env):
        return subprocess.run([CLIENT, *map(str, words)], env=self.env | env, input=input, capture_output=True)

    def run(self, *words, **options):
        done = self.attempt(*words, **options)
        assert done.returncode == 0, done.stderr
        return done.stdout.decode()

    def fails(self, code, problem, *words, **options):
        done = self.attempt(*words, **options)
        assert done.returncode == code and problem in done.stderr.decode(), done

    def login(self, name, key, url=URL):
        return self.run("login", url, "--name", name, input=key.encode())

    def sees_web(self, *words, **env):
        return "web" in self.run("vm", "ls", *words, **env)


@pytest.fixture
def user(tmp_path):
    return User(tmp_path)


def test_a_key_is_checked_and_saved_privately(user, key):
    file = user.home / ".config/forkypig/logins.json"
    user.fails(3, "agent.sock", "vm", "ls")
    user.fails(1, "unknown API key", "login", URL, input=b"fp_wrong")
    user.fails(2, "one API key", "login", URL, input=f"{key}\n{key}".encode())
    assert not file.exists()

    for saved in f"# mine\r\n\r\n {key} \r\n".encode("utf-16"), key.encode("utf-8-sig"):
        assert "role operator, for the owner admin" in user.run("login", f"{URL}/", input=saved)
    assert (file.stat().st_mode & 0o777, file.parent.stat().st_mode & 0o777) == (0o600, 0o700)
    assert key not in user.run("login", "-o", "json")
    assert user.run("exec", "web", "-i", "--", "cat", input=b"x" * 3_000_000) == "x" * 3_000_000
    assert user.run("open").startswith(f"{URL}/#/?link=")

    user.run("logout")
    assert key not in file.read_text()
    user.fails(3, "agent.sock", "vm", "ls")


def test_a_terminal_does_not_show_the_key(user, key):
    outer, inner = pty.openpty()
    with subprocess.Popen([CLIENT, "login", URL], env=user.env, stdin=inner, stdout=inner, stderr=inner) as login:
        shown = b""
        while b"API key for" not in shown:
            shown += os.read(outer, 1000)
        os.write(outer, f"{key}x\x7f\r".encode())
        assert login.wait() == 0
    shown = os.read(outer, 1000)
    assert b"logged in" in shown and b"fp_" not in shown


def test_options_come_before_variables_and_those_before_logins(user, key):
    stranger = new_key(owner="stranger")
    user.login("ours", key)
    user.login("theirs", stranger, URLS[0])
    assert not user.sees_web() and user.sees_web("--gateway", "ours")

    variables = {"FORKYPIG_URL": URL, "FORKYPIG_KEY": key}
    assert user.sees_web(**variables) and not user.sees_web("--gateway", "theirs", **variables)
    assert user.sees_web(FORKYPIG_URL=URL, FORKYPIG_KEY=stranger, FPAGENT_ADDR=os.environ["FPAGENT_ADDR"])
    user.fails(2, "FORKYPIG_URL is not", "vm", "ls", FORKYPIG_KEY=key)
    user.fails(2, "exclude each other", "vm", "ls", "--gateway", "ours", "--addr", "unix:///a")
    user.fails(2, "exclude each other", "vm", "ls", "--gateway", "ours", "--addr", "unix:///a",
               FPAGENT_ADDR="unix:///b")
    user.fails(2, "FORKYPIG_KEY is empty", "vm", "ls", FORKYPIG_URL=URL, FORKYPIG_KEY="")
    user.fails(2, "logout NAME", "logout", "--gateway", "ours")
    # A saved key is sent only to its own address.
    user.fails(2, "no login for", "vm", "ls", FORKYPIG_URL="http://127.0.0.1:9")

    user.run("login", "ours")
    assert user.sees_web() and " --gateway ours " in user.run("ssh-config")
    listed = json.loads(user.run("login", "-o", "json"))["items"]
    assert [(login["name"], login["current"]) for login in listed] == [("ours", True), ("theirs", False)]


def test_a_revoked_key_ends_open_streams(user):
    name = unique()
    user.login("short", new_key(name=name))
    commands = [
        ["exec", "web", "--", "sh", "-c", "echo $$; exec sleep 900"],
        ["logs", "web", "--follow"],
        ["events", "--follow"],
        ["ssh", "web", "echo; sleep 900"],
    ]
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    streams = [subprocess.Popen([CLIENT, *words], env=user.env, **pipes) for words in commands]
    first_lines = [stream.stdout.readline() for stream in streams]

    fp("key", "revoke", name)
    for stream in streams:
        _, errors = stream.communicate(timeout=120)
        assert stream.returncode != 0 and b"revoked" in errors, (stream.args, errors)
    until(lambda: shell("web", f"test -e /proc/{int(first_lines[0])} || echo ended"))
    user.fails(1, "revoked", "vm", "ls")


def test_a_cut_connection_is_reset_at_both_ends(user, key):
    shell("web", r"""
        printf '#!/bin/sh\necho part; cat >/dev/null && echo complete >/verdict || echo cut >/verdict' >/sink
        chmod +x /sink; setsid busybox nc -ll -p 7 -e /sink >/dev/null 2>&1 &
    """)
    fp("vm", "wait", "web", "--for", "port:7")

    @contextmanager
    def with_program():
        command = [CLIENT, "forward", "web", "0:7"]
        with subprocess.Popen(command, env=user.env, stdout=subprocess.PIPE, text=True) as program:
            yield int(re.search(r":(\d+)", program.stdout.readline())[1])
            program.kill()

    user.login("ours", key)
    with forkypig.Cluster() as cluster:
        for forwarding in with_program(), cluster.vm("web").forward(7):
            with forwarding as port:
                shell("web", "rm -f /verdict")
                connection = socket.create_connection(("127.0.0.1", port))
                assert connection.recv(10) == b"part\n"
            with connection, pytest.raises(ConnectionResetError):
                connection.recv(10)
            assert until(lambda: shell("web", "cat /verdict 2>/dev/null || true")) == "cut\n"


def test_a_viewers_key_does_what_a_viewers_certificate_does(user):
    user.login("viewer", new_key(role="viewer"))
    fp("cert", "create", unique(), "--role", "viewer", "--owner", "admin", "--out", user.home / "certs")
    address = data("node", "show", "node1")["address"]
    with_certificate = ["--addr", f"https://{address}", "--certs", user.home / "certs"]

    allowed = ["vm ls", "vm show web", "log web", "image ls"]
    refused = [
        "exec web -- true", "fork web", f"cp web:/etc/hostname {user.home}", "console web", "vm rm --force web",
        "snapshot create web x", "key create x --role admin", "token create", "undo web", "map web -n 1 -- true",
        f"apply web:/root {user.home}", "image import x docker://127.0.0.1:9/x",
    ]
    for line in allowed + refused + ["logs web", "status", "events", "node ls", "key ls", "open --url http://x"]:
        by_key, by_certificate = user.attempt(*line.split()), user.attempt(*with_certificate, *line.split())
        assert by_key.returncode == by_certificate.returncode, (by_key, by_certificate)
        assert line not in allowed or by_key.returncode == 0, by_key
        assert line not in refused or b"needs the role" in by_key.stderr, by_key
