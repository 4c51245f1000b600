"""The package in clients/python."""

import asyncio
import multiprocessing
import os
import random
import re

import pytest

import forkypig
from forkypig import _api, aio
from support import REPOSITORY, fp, unique


@pytest.fixture
def cluster():
    with forkypig.Cluster() as cluster:
        yield cluster


def examples():
    return re.findall(r"```python\n(.*?)```", (REPOSITORY / "clients/python/README.md").read_text(), re.DOTALL)


def test_the_example_in_its_documentation(capsys, cluster):
    example = examples()[0]
    for _ in range(2):
        exec(example.replace("fork(10", "fork(2"), {})
        assert capsys.readouterr().out.split() == ["demo-1", "s3cret", "demo-2", "s3cret"]
        assert not [vm for vm in cluster.vms() if vm.name.startswith("demo")]


def test_both_clients_have_the_same_methods():
    def methods(module, name):
        return {method for method in dir(getattr(module, name)) if method[0] != "_"} - {"api"}

    for name in "Cluster", "Vm", "Snapshot", "Group", "Volume":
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


def double(vm, number):
    return int(vm.run(f"echo $((2 * {number}))").stdout)


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_workers_of_multiprocessing_share_objects(cluster, vm, method):
    vm = cluster.vm(vm)
    context = multiprocessing.get_context(method)
    inheriting = context.Process(target=double, args=(vm, 1))
    inheriting.start()
    inheriting.join(60)
    assert inheriting.exitcode == 0

    with context.Pool(2) as pool:
        assert pool.starmap_async(double, [(vm, number) for number in range(4)]).get(60) == [0, 2, 4, 6]
        with pytest.raises(forkypig.CommandError) as failed:
            pool.apply_async(double, (vm, "(")).get(60)
    assert failed.value.result.exit_code == 2
    assert double(vm, 21) == 42


def test_groups_with_asyncio():
    async def main():
        async with aio.Cluster() as cluster:
            name = unique()
            await (await cluster.create(name, "tiny", group=name)).write("/run/note", "kept")
            async with await cluster.group(name) as group, (await group.fork())[0] as copy:
                [member] = await copy.members()
                assert member.name != name
                assert await asyncio.gather(*(member.read("/run/note") for _ in range(10))) == [b"kept"] * 10
            assert [member.name for member in await group.members()] == [name]
            await group.delete()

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


def test_the_example_of_volumes_and_sizes(capsys, cluster):
    exec(examples()[1], {})
    assert capsys.readouterr().out.strip() == "hello from 2 processors"
    cluster.volume("work").delete()


def test_files_of_a_volume(cluster, tmp_path):
    content = random.Random(1).randbytes(5_000_000)
    (tmp_path / "sent").write_bytes(content)

    with cluster.create_volume(unique(), size_mib=1, node="node1") as volume:
        with pytest.raises(forkypig.Error, match="full"):
            volume.write("/large", content * 8)
        volume.resize(16)
        assert volume.info().limit_bytes == 16 << 20

        volume.upload(tmp_path / "sent", "/a/grüß")
        volume.write("/empty", "")
        volume.download("/a/grüß", tmp_path / "received")
        assert [entry.path for entry in volume.entries(depth=2)] == ["/a", "/a/grüß", "/empty"]
        assert volume.read("/empty") == b""
        volume.write("/empty", "first", owner=(1000, 7), mode=0o750)
        volume.write("/empty", "second")
        [replaced] = [entry for entry in volume.entries() if entry.path == "/empty"]
        assert (replaced.uid, replaced.gid, replaced.mode & 0o777) == (1000, 7, 0o750)

        volume.remove("/a", recursive=True)
        with pytest.raises(forkypig.Error) as failed:
            volume.download("/a/grüß", tmp_path / "received")
        assert failed.value.reason == "NOT_FOUND"
        assert (tmp_path / "received").read_bytes() == content
        assert volume.id in [one.id for one in cluster.volumes()]

    assert volume.id not in [one.id for one in cluster.volumes()]


def test_volumes_of_forks_and_maps_and_a_resize(cluster):
    with cluster.create_volume(unique()) as volume, cluster.create(unique(), "tiny", max_cpus=2) as vm:
        vm.map("cat >/out/$FP_INDEX", ["one", "two"], volumes={"/out": volume})
        with vm.fork(volumes={"/in": f"{volume.name}:ro"})[0] as reader:
            assert reader.read("/in/1") == b"two"
            assert "Read-only" in reader.run("touch /in/new", check=False).stderr.text
            with pytest.raises(forkypig.Error, match=reader.name):
                volume.delete()
            with reader.fork(inherit_volumes=False)[0] as without:
                assert without.run("test -e /in/1", check=False).exit_code == 1

        vm.resize(cpus=2, rates=forkypig.Rates(disk_operations=500, network_bytes=1 << 20))
        vm.resize(rates=forkypig.Rates(network_bytes=0))
        rates = vm.info().rates
        assert (rates.disk_operations, rates.network_bytes) == (500, 0)
        assert vm.run("nproc").stdout == b"2\n"


def test_steps_are_tried_compared_and_undone(cluster):
    with cluster.snapshot("base").fork(checkpoints=True)[0] as vm:
        # The second write goes to a page that is writable already, so it changes no time of the file.
        vm.write("/writer.py", """import mmap, signal, time
file = open("/mapped", "r+b"); memory = mmap.mmap(file.fileno(), 0); memory[0] = 1
signal.signal(signal.SIGUSR1, lambda *_: memory.write(b"2")); open("/run/ready", "w"); time.sleep(3600)""")
        start = "echo 0 >/mapped; python3 /writer.py >/dev/null 2>&1 & echo $!"
        writer = vm.run(f"{start}; until [ -e /run/ready ]; do sleep 1; done; sleep 2").stdout.text.strip()
        vm.run(f"kill -USR1 {writer}; until grep -q 2 /mapped; do sleep 1; done")
        assert "/mapped" in [one.name for one in vm.step().diff()]

        with vm.throwaway() as fork:
            fork.run("rm /writer.py")
            assert ("removed", "/writer.py") in [(one.change, one.name) for one in fork.diff()]

        assert vm.undo().saved and vm.read("/mapped") == b"\x01\n"
        vm.redo()
        assert vm.read("/mapped") == b"2\n"
        assert vm.log().steps[2].command == "(upload) /writer.py"


def test_a_wait_outlasts_a_restart_with_the_time_that_is_left(monkeypatch):
    monkeypatch.setattr(_api, "RETRY_SECONDS", 0)
    failures, times = ["UNAVAILABLE", "NO_QUORUM", "PENDING"], []

    async def method(request, timeout):
        times.append(timeout)
        if failures:
            raise forkypig.Error("restarting", failures.pop(0), may_pass=True)

    asyncio.run(_api.call(method, None, 600, retry_for=600))
    assert len(times) == 4 and times[-1] < 599.5
