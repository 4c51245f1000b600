"""Screens through the Python package, MCP, vncdotool and OSWorld's interface. The image `painter` prints its keys."""

import asyncio
import base64
import io
import json
import os
import re
import socket
import subprocess
import sys
from http.client import HTTPConnection
from pathlib import Path

import forkypig
import pytest
from forkypig import osworld
from mcp import ClientSession, StdioServerParameters, stdio_client
from PIL import Image
from vncdotool import rfb

from support import URL, fp, unique, until


@pytest.fixture
def cluster(key):
    with forkypig.Cluster(URL, key) as cluster:
        yield cluster


@pytest.fixture
def painter(cluster):
    with cluster.create(unique(), "painter", memory_mib=64, screen=(640, 480)) as vm:
        wait_printed(vm, ">")
        yield vm


def wait_printed(vm, text):
    until(lambda: fp("logs", vm.name).strip().endswith(text))


def pixels(png):
    return Image.open(io.BytesIO(png)).convert("RGB").tobytes()


def test_forks_are_compared_by_their_pictures(painter):
    before = painter.screen().screenshot()
    same, other = painter.fork(2, spread=True)
    with same, other:
        other.screen().type("Hi")
        other.screen().press("shift+1", "space", "x")
        wait_printed(other, "Hi! x")
        assert other.screen().screenshot(changed_from=before, still=0.1).png != before.png
        assert same.screen().screenshot() == before

        small = same.screen(max_width=160)
        assert Image.open(io.BytesIO(small.screenshot().png)).size == (160, 100)
        with pytest.raises(forkypig.Error, match="outside the picture of 160x100"):
            small.click(160, 0)


def test_an_assistant_gets_pictures(painter, key):
    async def main():
        arguments = ["mcp", "--url", URL]
        server = StdioServerParameters(command=os.environ["FPAGENT"], args=arguments, env={"FORKYPIG_KEY": key})
        async with stdio_client(server) as streams, ClientSession(*streams) as session:
            await session.initialize()
            _, before = (await session.call_tool("screenshot", {"vm": painter.name})).content
            actions = [{"action": "click", "at": [5, 5]}, {"action": "type", "text": "abc"}]
            picture, after = (await session.call_tool("input", {"vm": painter.name, "actions": actions})).content

            assert base64.b64decode(picture.data) == painter.screen().screenshot().png
            assert json.loads(after.text)["still"]
            assert json.loads(after.text)["checksum"] != json.loads(before.text)["checksum"]

            refusal = await session.call_tool("input", {"vm": painter.name, "actions": [{"action": "drag"}]})
            assert refusal.is_error and "`at`" in refusal.content[0].text

    asyncio.run(main())


def logs_in(address, version, password):
    """Returns whether the server describes its screen after the handshake."""
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), 60) as link, link.makefile("rb") as answers:
        answers.read(12)
        link.sendall(b"RFB " + version + b"\n")
        if version == b"003.003":
            assert answers.read(4) == b"\0\0\0\2"
        else:
            assert answers.read(2) == b"\1\2"
            link.sendall(b"\2")

        link.sendall(rfb.des_encrypt(rfb._vnc_des(password), answers.read(16)))
        if answers.read(4) != bytes(4):
            assert answers.read() in (b"", b"\0\0\0\x0ewrong password")
            return False
        link.sendall(b"\1")
        return answers.read(24)[4] == 32


def test_vncdotool_types_and_sees_the_picture(painter, tmp_path):
    text = "The quick brown fox: (1 + 2) * 3 = 9?"
    command = [os.environ["FPAGENT"], "vnc", painter.name, "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            address, password = re.search(r"vnc://(\S+); its password is (\S+);", server.stdout.readline()).groups()
            for version in (b"003.003", b"003.007", b"003.008"):
                assert logs_in(address, version, password)
                assert not logs_in(address, version, "password")

            vncdo = [Path(sys.executable).with_name("vncdo"), "--timeout", "60", "-s", address.replace(":", "::")]
            vncdo += ["--password", password]
            subprocess.run([*vncdo, "--delay", "0", "type", text], check=True)
            wait_printed(painter, ">" + text)
            subprocess.run([*vncdo, "capture", tmp_path / "seen.png"], check=True)
        finally:
            server.kill()

    assert pixels((tmp_path / "seen.png").read_bytes()) == pixels(painter.screen().screenshot().png)


def test_osworld_reverts_by_a_reset(cluster):
    import desktop_env.providers

    def page():
        host, port, *_ = provider.get_ip_address(path).split(":")
        connection = HTTPConnection(host, int(port), timeout=60)
        connection.request("GET", "/state")
        return connection.getresponse().read()

    name = unique()
    with cluster.create(name, "tiny") as vm:
        vm.run("mkdir /www; printf clean >/www/state; httpd -p 5000 -h /www")
        vm.snapshot(name)

    osworld.register(name, cluster=cluster)
    manager, provider = desktop_env.providers.create_vm_manager_and_provider("docker", None, use_proxy=False)
    assert all(hasattr(provider, method) for method in desktop_env.providers.Provider.__abstractmethods__)

    # The calls of `DesktopEnv`, in its order.
    path = manager.get_vm_path(os_type="Ubuntu", region=None, screen_size=(1920, 1080))
    provider.start_emulator(path, True, "Ubuntu")
    provider.vm.write("/www/state", "saved")
    provider.save_state(path, "later")
    for state, content in ("init_state", b"clean"), ("later", b"saved"), ("ami-0123456789abcdef0", b"clean"):
        provider.vm.write("/www/state", "used")
        assert provider.revert_to_snapshot(path, state) == path
        provider.start_emulator(path, True, "Ubuntu")
        assert page() == content

    provider.stop_emulator(path)
    assert cluster.vms() == [] and "osworld-" not in fp("snapshot", "ls")
