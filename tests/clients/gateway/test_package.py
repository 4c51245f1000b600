"""The package in clients/python."""

import asyncio
import os
import random
import re

import pytest

import forkypig
from forkypig import aio
from support import REPOSITORY, fp, unique


@pytest.fixture
def cluster():
    with forkypig.Cluster() as cluster:
        yield cluster


def test_the_example_in_its_documentation(capsys, cluster):
    example = re.search(r"```python\n(.*?)```", (REPOSITORY / "clients/python/README.md").read_text(), re.DOTALL)[1]
    for _ in range(2):
        exec(example.replace("fork(10", "fork(2"), {})
        assert capsys.readouterr().out.split() == ["demo-1", "s3cret", "demo-2", "s3cret"]
        assert not [vm for vm in cluster.vms() if vm.name.startswith("demo")]


def test_both_clients_have_the_same_methods():
    def methods(module, name):
        return {method for method in dir(getattr(module, name)) if method[0] != "_"} - {"api"}

    for name in "Cluster", "Vm", "Snapshot", "Group":
        assert methods(forkypig, name) == methods(aio, name)


def test_commands_and_errors(cluster, vm):
    vm, content = cluster.vm(vm), random.Random(1).randbytes(3_000_000)
    assert vm.run(["cat"], stdin=content).stdout == content
    assert vm.run("echo $A $PWD $USER", env={"A": "ü"}, cwd="/", user="user", stdin=content).stdout.text == "ü / user\n"
    assert vm.run("kill -9 $$", check=False).exit_code == 137
    for command, error in [("echo no >&2; exit 3", "exit code 3: no"), (["missing"], "does not exist")]:
        with pytest.raises(forkypig.CommandError, match=error):
            vm.run(command)
    assert vm.run("sleep 600", timeout=0.1, check=False).error == "timed out"
    vm.suspend()
    with pytest.raises(forkypig.Error, match="suspended"):
        vm.run("cat", stdin=content)
    vm.resume()
    vm.wait_for_port(8000)
    vm.expose(8000)
    assert vm.info().exposed == [8000]
    with pytest.raises(forkypig.Error, match="vm ls") as failed:
        cluster.vm("missing")
    assert failed.value.reason == "NOT_FOUND"
    with forkypig.Cluster(key="fp_wrong") as wrong, pytest.raises(forkypig.Error, match="unknown API key"):
        wrong.vms()


def test_groups_with_asyncio():
    async def main():
        async with aio.Cluster() as cluster:
            name = unique()
            await (await cluster.create(name, "tiny", group=name)).write("/run/note", "kept")
            async with await cluster.group(name) as group, (await group.fork())[0] as copy:
                [member] = await copy.members()
                assert member.name != name
                assert await asyncio.gather(*(member.read("/run/note") for _ in range(10))) == [b"kept"] * 10

    asyncio.run(main())


def test_egress_and_secrets(cluster, vm):
    name = unique()
    cluster.create_secret(name, "sesame")
    assert name in cluster.secrets()
    policy = forkypig.Egress(allow=["api.example"], inject={"api.example": {"X-Key": "{{" + name + "}}"}})
    with cluster.vm(vm).fork(egress=policy)[0] as fork:
        fork.set_egress(forkypig.Egress(deny=["10.0.2.2"]))
        assert list(fork.info().network.egress.allow) == ["api.example"]
        assert fork.run(["bash", "-c", ": </dev/tcp/10.0.2.2/9"], check=False).exit_code == 1
        assert fork.connections()[-1].rule == "deny 10.0.2.2"
    cluster.delete_secret(name)


def test_history_and_archives(cluster, vm, tmp_path):
    vm = cluster.vm(vm)
    vm.run("echo hello >/root/note")
    [added] = vm.diff(path="/root", patch=True)
    assert added.name == "/root/note" and added.patch.endswith("+hello\n")
    snapshot = vm.snapshot(unique(), message="grüß")
    assert vm.log().steps[0].message == "grüß"
    snapshot.export(tmp_path / "a.fps")
    reference, login = f"{os.environ['FP_REGISTRY']}/a:v1", ("ann", "sesame")
    fp("limit", "set", "admin", "--egress", "public")
    with pytest.raises(forkypig.Error, match="egress public"):
        snapshot.push(reference, login=login)
    fp("limit", "rm", "admin")
    assert snapshot.push(reference, login=login).moved_bytes > 0
    for copy in cluster.import_snapshot(tmp_path / "a.fps", name=unique()), cluster.pull(reference, login=login):
        assert copy.diff(snapshot, path="/root") == []
