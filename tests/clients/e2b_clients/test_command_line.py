"""E2B's command line, @e2b/cli."""

import json
import os
import pty
import select
import subprocess
from contextlib import contextmanager

import httpx
import pytest

from command_line import NEEDS_NODE, PROGRAM, e2b, listed
from support import URL, new_key, shell, unique

pytestmark = [NEEDS_NODE, pytest.mark.usefixtures("empty_home")]


@contextmanager
def on_terminal(*words):
    """Yields the terminal of a command, and a function that waits for a text in its output."""
    near, far = pty.openpty()
    os.set_blocking(near, False)
    process = subprocess.Popen([PROGRAM, *words], stdin=far, stdout=far, stderr=far)
    shown = bytearray()

    def expect(text):
        while text not in shown:
            assert select.select([near], [], [], 90)[0], shown
            shown.extend(os.read(near, 4096))

    try:
        yield near, expect
    finally:
        process.kill()
        process.wait()
        os.close(near)
        os.close(far)


@pytest.fixture
def sandbox():
    created = e2b("sandbox", "create", "--detach", "--timeout", "900").strip()
    assert created in e2b("sandbox", "list")
    yield created
    e2b("sandbox", "kill", created)
    assert created not in e2b("sandbox", "list")


def test_commands_and_terminals(sandbox):
    assert listed("sandbox", "info", sandbox)["state"] == "running"
    said = e2b("sandbox", "exec", "--user", "root", "--env", "A=b", sandbox, "echo $USER $A; exit 3", code=3)
    assert said == "root b\n"
    assert "memTotal" in e2b("sandbox", "metrics", sandbox, "--format", "json")

    with on_terminal("sandbox", "connect", sandbox) as (terminal, expect):
        expect(b"$ ")
        os.write(terminal, b"echo $((6 * 7))nd\r")
        expect(b"42nd")


def test_logs_are_shown_and_followed(sandbox):
    shell(sandbox[:26], """echo 'the "first" line' >/dev/console""")
    with on_terminal("sandbox", "logs", "--follow", sandbox) as (_, expect):
        expect(b"first")
        shell(sandbox[:26], "echo the second line >/dev/console")
        expect(b"second")

    lines = e2b("sandbox", "logs", sandbox, "--format", "json").strip().splitlines()
    assert [json.loads(line)["message"] for line in lines[-2:]] == ['the "first" line', "the second line"]


def test_pauses_and_snapshots(sandbox):
    e2b("sandbox", "pause", sandbox)
    assert sandbox in [one["sandboxId"] for one in listed("sandbox", "list", "--state", "paused")]
    e2b("sandbox", "resume", sandbox)

    e2b("sandbox", "snapshot", "create", sandbox)
    [snapshot] = listed("sandbox", "snapshot", "list", sandbox)
    e2b("sandbox", "snapshot", "delete", snapshot["snapshotId"])
    assert listed("sandbox", "snapshot", "list", sandbox) == []


def test_a_list_of_templates_has_no_pages(monkeypatch):
    key = new_key(owner=unique())
    monkeypatch.setenv("E2B_API_KEY", key)
    names = {f"t{number}" for number in range(120)}

    with httpx.Client(base_url=URL, headers={"x-api-key": key}, timeout=60) as api:
        for name in names:
            api.post("/v3/templates", json={"name": name}).raise_for_status()
        assert {one["templateID"] for one in listed("template", "list")} == names
        assert len(api.get("/v2/templates").json()) == 100
        for name in names:
            api.delete(f"/templates/{name}").raise_for_status()
