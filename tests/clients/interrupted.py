"""Keeps streams open while agents restart and the sandbox moves.

Prints `kill NODE`, `terminate NODE` or `start NODE`, and waits for a line that says that this is done.
"""

import asyncio
import hashlib
import os
import signal
import subprocess
import tempfile
from pathlib import Path

import httpx
import pytest
from e2b import AsyncSandbox, CommandExitException, NotFoundException, PtySize

from support import URLS, data, fp, new_key

API = {"api_url": URLS[0], "sandbox_url": URLS[0], "api_key": new_key(), "request_timeout": 300}
COUNTER = "n=0; until [ -e /tmp/stop ]; do echo $((n++)); busybox sleep 0.2; done; echo $n; exit 7"
CONTENT = os.urandom(24 << 20)


async def order(*lines):
    for line in lines:
        await asyncio.to_thread(input, f"{line}\n")


async def until(condition):
    async with asyncio.timeout(120):
        while not condition():
            await asyncio.sleep(0.01)


async def failure_of(command):
    with pytest.raises(CommandExitException) as raised:
        await command.wait()
    return raised.value


# Each of these opens a stream, yields, and then checks the rest of it.


async def command(box, _vm):
    counter = await box.commands.run(COUNTER, background=True, timeout=0)
    yield
    await box.files.write("/tmp/stop", "")
    end = await failure_of(counter)
    lines = end.stdout.split()
    assert end.exit_code == 7 and lines == [str(n) for n in range(len(lines))], end


async def terminal(box, _vm):
    shown = bytearray()
    shell = await box.pty.create(PtySize(24, 80), shown.extend, timeout=0)
    yield
    await box.pty.send_stdin(shell.pid, b"echo $((6 * 7)); exit\n")
    await shell.wait()
    assert b"42" in shown, shown


async def watch(box, _vm):
    names = set()
    await box.files.watch_dir("/tmp", lambda event: names.add(event.name), timeout=0)
    yield
    await box.files.write("/tmp/new", "")
    await until(lambda: "new" in names)


async def upload(box, _vm):
    begun, may_end = asyncio.Event(), asyncio.Event()

    async def body():
        yield CONTENT[:-100]
        begun.set()
        await may_end.wait()
        yield CONTENT[-100:]

    async with files_of(box) as http:
        headers = {"content-type": "application/octet-stream"}
        answer = asyncio.create_task(http.post("/files?path=/tmp/up", content=body(), headers=headers))
        await begun.wait()
        yield
        may_end.set()
        (await answer).raise_for_status()
    assert hashlib.md5(CONTENT).hexdigest() in (await box.commands.run("busybox md5sum /tmp/up")).stdout


async def download(box, _vm):
    async with files_of(box) as http, http.stream("GET", "/files?path=/tmp/large") as answer:
        yield
        assert await answer.aread() == CONTENT


async def copy(_box, vm):
    with tempfile.TemporaryDirectory() as folder:
        client = subprocess.Popen([os.environ["FPAGENT"], "cp", f"{vm}:/tmp/large", folder], stdout=subprocess.DEVNULL)
        await until(lambda: os.listdir(folder))
        client.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            client.send_signal(signal.SIGCONT)
        assert client.wait() == 0 and Path(folder, "large").read_bytes() == CONTENT


async def own_exec(_box, vm):
    words = [os.environ["FPAGENT"], "exec", vm, "-i", "--", "sh", "-c", "echo; busybox cat"]
    client = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    client.stdout.readline()
    yield
    assert client.communicate(b"echo")[0] == b"echo" and client.returncode == 0


def files_of(box):
    return httpx.AsyncClient(base_url=URLS[0], headers=box.connection_config.sandbox_headers, timeout=300)


async def reconnect(box, ending):
    """The command writes and ends while its gateway is away."""
    script = f"echo before; until [ -e /tmp/{ending} ]; do busybox sleep 0.1; done; echo after; exit 3"
    seen = []
    first = await box.commands.run(script, background=True, timeout=0, on_stdout=seen.append)
    await until(lambda: seen)

    await order(f"{ending} 1")
    other = await AsyncSandbox.connect(box.sandbox_id, **{**API, "api_url": URLS[1], "sandbox_url": URLS[1]})
    await other.commands.run(f">/tmp/{ending}; while kill -0 {first.pid}; do busybox sleep 0.1; done")
    await order("start 1")

    end = await failure_of(await other.commands.connect(first.pid))
    assert (end.exit_code, end.stdout.removeprefix("before\n")) == (3, "after\n"), end
    with pytest.raises(NotFoundException):
        await other.commands.connect(first.pid)


async def main():
    fp("vm", "create", "base", "--image", "small", "--memory", "256M", "--node", "node2", "--wait", "--timeout", "5m")
    fp("snapshot", "create", "base", "base")
    fp("vm", "rm", "--force", "base")
    box = await AsyncSandbox.create(timeout=3600, **API)
    [vm] = data("vm", "ls")["items"]
    if vm["node"] != "node2":
        fp("vm", "move", vm["id"], "--node", "node2")
    await box.files.make_dir("/root")
    await box.files.write("/tmp/large", CONTENT)

    streams = [kind(box, vm["id"]) for kind in (command, terminal, watch, own_exec, download, upload, copy)]
    for stream in streams:
        await anext(stream)
    await order("kill 2", "start 2", "terminate 2", "start 2")
    await asyncio.to_thread(fp, "vm", "move", vm["id"], "--node", "node3", "--timeout", "5m")
    for stream in reversed(streams):
        await anext(stream, None)

    for ending in "kill", "terminate":
        await reconnect(await AsyncSandbox.connect(box.sandbox_id, **API), ending)


asyncio.run(main())
