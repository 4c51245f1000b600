"""Reading a VM adds no step and no checkpoint, and leaves no process or fork, in any client."""

import asyncio
import io

import e2b
import forkypig.aio
import pytest
from forkypig._sandbox import find

from support import data, fp, tool, until


def with_the_command_line(vm, _sandbox, request):
    copy = request.getfixturevalue("tmp_path") / "note"
    for words in ("cp", f"{vm.name}:/note", copy), ("diff", vm.name), ("logs", vm.name), ("vm", "show", vm.name):
        fp(*words)
    return copy.read_text()


def with_mcp(vm, _sandbox, _request):
    assert all(isinstance(answer, dict) for answer in (tool("diff", after=vm.id), tool("log", source=vm.id)))
    return tool("read_file", vm=vm.id, path="/note")["text"]


def with_python(vm, _sandbox, _request):
    assert list(vm.diff())
    return vm.read("/note").text


def with_typescript(vm, _sandbox, request):
    return request.getfixturevalue("node")("""
        import { Cluster } from "forkypig";
        const vm = await new Cluster().vm(process.argv[2]);
        for await (const _ of vm.readStream("/dev/zero")) break;
        process.stdout.write(await vm.read("/note"));""", vm.id)


def with_e2b(_vm, sandbox, _request):
    assert sandbox.files.list("/", user="root") and sandbox.files.exists("/note", user="root")
    assert sandbox.files.get_info("/note", user="root").size == 4 and sandbox.commands.list() == []
    sandbox.files.watch_dir("/root", user="root").stop()
    return sandbox.files.read("/note", user="root")


def as_harbor_and_inspect_do(vm, _sandbox, _request):
    async def download():
        async with forkypig.aio.Cluster() as cluster:
            sandbox = (await find(cluster.api, vm.id, has_services=False))[""]
            await sandbox.pack("/note", archive := io.BytesIO())
            return archive.read()[512:516].decode()

    return asyncio.run(download())


@pytest.mark.parametrize(
    "read", [with_the_command_line, with_mcp, with_python, with_typescript, with_e2b, as_harbor_and_inspect_do])
def test_looking_changes_nothing(cluster, read, request):
    sandbox = e2b.Sandbox.create("base", timeout=900, metadata={"forkypig.checkpoints": "true"})
    [vm] = cluster.vms()
    # The last two files are those of a container image.
    vm.run("""printf text >/note; mkdir -p /dev/.forkypig /etc/forkypig; ln -s /bin/busybox /dev/.forkypig
              echo '{"User": "", "WorkingDir": ""}' >/etc/forkypig/container.json""")

    def steps():
        return [(step.get("command"), step.get("snapshot")) for step in data("log", vm.name)["items"]]

    def programs():
        return set(vm.run("ps -o args | grep -v '^\\[\\|ps -o\\|grep'", env={"FORKYPIG_STEP": ""}).stdout.splitlines())

    before = until(lambda: (now := steps())[0][1] and now), programs()
    assert read(vm, sandbox, request) == "text"
    assert steps() == before[0]
    until(lambda: programs() == before[1] and len(cluster.vms()) == 1)
