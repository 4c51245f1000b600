"""`fpagent mcp`, with the protocol's official client."""

import asyncio
import json
import os
import subprocess
from contextlib import asynccontextmanager

from mcp import ClientSession, StdioServerParameters, stdio_client

from support import URL, new_key, shell, unique, until


@asynccontextmanager
async def assistant(key):
    """Yields a function that calls a tool, and returns its result or the text of its error."""
    server = StdioServerParameters(command=os.environ["FPAGENT"], args=["mcp", "--url", URL], env={"FORKYPIG_KEY": key})
    async with stdio_client(server) as streams, ClientSession(*streams) as session:
        await session.initialize()
        assert all(tool.description for tool in (await session.list_tools()).tools)

        async def call(tool, **arguments):
            result = await session.call_tool(tool, arguments)
            return result.content[0].text if result.is_error else json.loads(result.content[0].text)

        yield call


def test_an_assistant_tries_a_step_and_goes_back(key):
    async def main():
        vm, path = unique(), "/root/a 'b/note"
        async with assistant(key) as call, assistant(new_key(role="viewer")) as viewer:
            assert "tiny" in [image["name"] for image in (await viewer("list"))["images"]]
            assert "expiresAt" in await call("create", name=vm, image="tiny")
            await call("write_file", vm=vm, path=path, text="x" * 65536 + "grüß")
            await call("snapshot", vm=vm, snapshot=vm)
            [copy] = await call("fork", source=vm, network={"egress": "none"})
            await call("set_network", vm=vm, network={"allow": ["example.org"]})
            for name in copy["name"], vm:
                await call("run", vm=name, command="busybox nc 10.0.2.2 9")
                assert (await call("connections", vm=name))[-1]["rule"] == "egress none"
            ran = await call("run", vm=vm, command="rm -r /root/a*; seq 20000; exit 3")
            assert ran["end"]["code"] == 3 and ran["stdout"].endswith("\n20000\n") and ran["droppedBytes"] > 0
            assert "No such file" in await call("read_file", vm=vm, path=path)
            assert vm in [step.get("name") for step in (await viewer("log", source=vm))["steps"]]
            [gone] = (await call("diff", before=f"@{vm}", after=vm, path=path))["differences"]
            assert (gone["change"], gone["name"]) == ("removed", path)
            await call("reset", vm=vm, snapshot=vm)
            assert "needs the role operator" in await viewer("run", vm=vm, command="true")
            for name in copy["name"], vm:
                assert await call("read_file", vm=name, path=path, part=1) == {"text": "grüß", "more": False}
            await call("snapshot", vm=vm, snapshot=f"fpbuild-{vm}")
            assert "fpbuild-" not in str(await call("list"))
            await call("delete", name=f"@fpbuild-{vm}")
            await call("run", vm=vm, command="{ head -c 65535 /dev/zero | tr '\\0' a; printf €b; } >/cut")
            parts = [await call("read_file", vm=vm, path="/cut", part=part) for part in (0, 1)]
            assert [part["text"] for part in parts] == ["a" * 65535 + "€", "b"]
            for name in copy["name"], vm, f"@{vm}":
                assert await call("delete", name=name) == {"completed": True}

    asyncio.run(main())


def test_an_assistant_keeps_files_in_a_volume_and_gets_a_larger_fork(key):
    async def main():
        name = unique()
        async with assistant(key) as call:
            await call("create_volume", name=name, size_mib=16)
            [listed] = [one["name"] for one in (await call("list"))["volumes"] if one["name"].endswith(name)]
            await call("create", name=name, image="tiny", max_cpus=2, volumes=[{"path": "/work", "volume": listed}])
            await call("write_file", vm=name, path="/work/note", text="kept")

            mount = {"path": "/work", "volume": name, "read_only": True}
            [copy] = await call("fork", source=name, cpus=2, volumes=[mount])
            ran = await call("run", vm=copy["name"], command="nproc; rm -f /work/note; cat /work/note")
            assert ran["stdout"] == "2\nkept"

            assert copy["name"] in await call("delete_volume", name=name)
            for vm in copy["name"], name:
                await call("delete", name=vm)
            assert await call("delete_volume", name=name) == {"completed": True}

    asyncio.run(main())


def test_cancelled_calls_waits_and_the_home_folder(key, vm):
    async def main():
        async with assistant(key) as call:
            await call("write_file", vm=vm, path="~/notes/a", text="at home")
            assert shell(vm, "cat /root/notes/a") == (await call("read_file", vm=vm, path="~/notes/a"))["text"]

            assert (await call("wait", vm=vm, port=8000))["name"] == vm
            assert isinstance(await call("wait", vm=vm, port=9, seconds=1), str)

            # The request names the registry, which wants a password.
            assert "denies access" in await call("create", name="x", image=f"docker://{os.environ['FP_REGISTRY']}/a")

    asyncio.run(main())

    messages = [
        {"id": 1, "method": "initialize",
         "params": {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "t", "version": "1"}}},
        {"method": "notifications/initialized"},
        {"id": 2, "method": "tools/call", "params": {
            "name": "run", "arguments": {"vm": vm, "command": "echo $$ >/pid; exec sleep 900", "seconds": 900}}},
    ]
    with subprocess.Popen([os.environ["FPAGENT"], "mcp"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        def send(message):
            server.stdin.write(json.dumps({"jsonrpc": "2.0", **message}).encode() + b"\n")
            server.stdin.flush()

        for message in messages:
            send(message)
        pid = until(lambda: shell(vm, "cat /pid 2>/dev/null || true").strip())
        send({"method": "notifications/cancelled", "params": {"requestId": 2}})
        until(lambda: shell(vm, f"test -e /proc/{pid} || echo ended"))


def test_a_wrong_key_is_reported_at_the_start():
    done = subprocess.run([os.environ["FPAGENT"], "mcp"], env={**os.environ, "FORKYPIG_KEY": "fp_wrong"},
                          capture_output=True, text=True, input="")
    assert (done.returncode, done.stdout) == (1, "") and "unknown API key" in done.stderr


def test_an_assistant_finds_and_undoes_its_bad_step(key):
    async def main():
        vm = unique()
        async with assistant(key) as call:
            await call("create", name=vm, image="tiny")
            await call("set_checkpoints", source=vm)
            await call("write_file", vm=vm, path="/note", text="kept")
            tried = await call("run_in_fork", source=vm, command="rm /note", diff=True)
            assert [one["name"] for one in tried["diff"]["differences"]] == ["/note"]

            for command in "rm /note", "true":
                await call("run", vm=vm, command=command)
            assert "No such file" in await call("read_file", vm=vm, path="/note")
            found = await call("bisect", source=vm, command="test -e /note")
            assert (found["firstBad"]["reference"], found["firstBad"]["command"]) == (f"{vm}~1", "rm /note")

            await call("undo", vm=vm, steps=2)
            assert (await call("read_file", vm=vm, path="/note"))["text"] == "kept"
            await call("undo", vm=vm, redo=True)
            assert "No such file" in await call("read_file", vm=vm, path="/note")

            applied = await call("apply", source=f"{vm}~2", path="/note", vm=vm, step=True)
            assert applied["written"] and applied["changes"] == [{"action": "added", "path": "note"}]
            assert (await call("read_file", vm=vm, path="/note"))["text"] == "kept"
            await call("delete", name=vm)

    asyncio.run(main())
