"""Failed writes, `with` blocks, default lifetimes and left-out settings lose nothing."""

import json
import os

import e2b
import forkypig
import httpx
import pytest

from support import URL, data, fp, tool, unique, until


def write_with_mcp(vm, path, text):
    if isinstance(error := tool("write_file", vm=vm.id, path=path, text=text), str):
        raise OSError(error)


@pytest.fixture(params=["python", "mcp", "e2b"])
def writer(request, cluster):
    """A VM, and a function that writes a file in it."""
    if request.param == "e2b":
        sandbox = e2b.Sandbox.create("base", timeout=900)
        [vm] = cluster.vms()
        return vm, lambda path, text: sandbox.files.write(path, text, user="root")
    [vm] = cluster.snapshot("base").fork()
    return vm, vm.write if request.param == "python" else lambda path, text: write_with_mcp(vm, path, text)


def test_a_write_keeps_what_surrounds_a_file_and_a_failed_one_keeps_the_file(writer):
    vm, write = writer
    vm.run("""mkdir /small && mount -t tmpfs -o size=256k small /small && cd /small && printf older >file
              chown 7:8 file && chmod 750 file && ln -s file link && ln file twin""")
    write("/small/link", "old")
    write("/small/new", "new")
    write("/proc/sys/vm/swappiness", "17")

    # The first does not arrive. The second arrives, but leaves no room to replace the file.
    for path, size in ("link", 300_000), ("link", 150_000), ("missing", 300_000):
        with pytest.raises(Exception, match="(?i)space"):
            write(f"/small/{path}", "x" * size)

    # The holes of a file need space, too.
    vm.run("printf precious >/small/sparse; truncate -s 150000 /small/sparse")
    with pytest.raises(Exception, match="(?i)space"):
        write("/small/sparse", "x" * 150_000)
    assert vm.run("head -c 8 /small/sparse; rm /small/sparse").stdout == b"precious"

    listing = vm.run("cd /small; ls -A; stat -c '%a %u:%g' file new; cat twin new /proc/sys/vm/swappiness").stdout.text
    assert listing.split() == ["file", "link", "new", "twin", "750", "7:8", "644", "0:0", "oldnew17"]


def test_a_write_to_a_full_volume_keeps_the_file(cluster):
    with cluster.create_volume(unique(), size_mib=1) as volume:
        with cluster.snapshot("base").fork(volumes={"/data": volume})[0] as vm:
            vm.write("/data/file", "older")
            before = vm.run("cd /data; chown 7:8 file; chmod 640 file; stat -c %i file").stdout

            # The end of the guest could interrupt a copy in place, so the name must pass to another file.
            vm.write("/data/file", "old")
            assert vm.run("stat -c %i /data/file").stdout != before
            assert vm.run("stat -c %a:%u:%g /data/file").stdout == b"640:7:8\n"

            for path, size in ("file", 1_100_000), ("missing", 1_100_000):
                with pytest.raises(forkypig.CommandError, match="space"):
                    vm.write(f"/data/{path}", "x" * size)
            assert vm.run("ls -A /data; cat /data/file").stdout == b"file\nold"

            # After a rename, a program that has the file open would write into nothing.
            later = "until [ -e /go ]; do sleep 0.1; done; echo er >&3; touch /done"
            vm.run(f"exec 3>>/data/file; ({later}) >/dev/null 2>&1 &")
            vm.write("/data/file", "new")
            vm.run("touch /go; until [ -e /done ]; do sleep 0.1; done")
            assert vm.run("ls -A /data; cat /data/file").stdout == b"file\nnewer\n"


def test_an_interrupted_upload_to_a_sandbox_keeps_the_file():
    sandbox = e2b.Sandbox.create("base", timeout=900)
    sandbox.files.write("/work/file", "old", user="root")

    def names():
        return [entry.name for entry in sandbox.files.list("/work", user="root")]

    def broken():
        yield bytes(1 << 20)
        until(lambda: any(entry.size > 3 for entry in sandbox.files.list("/work", user="root")))
        raise InterruptedError

    headers = {"host": sandbox.get_host(49983), "x-access-token": sandbox._envd_access_token}
    with pytest.raises(InterruptedError):
        httpx.post(f"{URL}/files?path=/work/file&username=root", content=broken(), headers=headers, timeout=60)
    until(lambda: names() == ["file"])
    assert sandbox.files.read("/work/file", user="root") == "old"


def test_a_download_writes_through_a_link_and_keeps_the_mode(cluster, tmp_path):
    (tmp_path / "file").touch(0o700)
    (tmp_path / "link").symlink_to("file")
    with cluster.create_volume(unique(), size_mib=1) as volume:
        volume.write("/file", "new")
        volume.download("/file", tmp_path / "link")
        with pytest.raises(forkypig.Error):
            volume.download("/missing", tmp_path / "link")
    assert (tmp_path / "file").read_text() == "new" and (tmp_path / "file").stat().st_mode & 0o777 == 0o700
    assert sorted(os.listdir(tmp_path)) == ["file", "link"]


def test_a_with_block_deletes_only_what_its_call_has_created(cluster, vm):
    with vm, cluster.create_volume(unique(), size_mib=1) as volume, vm.snapshot(unique()) as snapshot:
        with cluster.vm(vm.id), cluster.vms()[0], cluster.volume(volume.id), cluster.snapshot(snapshot.id), vm.step():
            pass
        assert vm.info() and volume.info() and cluster.snapshot(snapshot.name)
    assert cluster.vms() == [] and volume.id not in [one.id for one in cluster.volumes()]


def test_use_moves_the_end_of_a_default_lifetime_only(vm):
    [default], [fixed] = tool("fork", source=vm.id), tool("fork", source=vm.id, minutes=60)
    throwaway = vm.throwaway()

    def ends():
        return [data("vm", "show", name)["expiresAt"] for name in (default["name"], throwaway.name, fixed["name"])]

    def work():
        for name in fixed["name"], default["name"], throwaway.name:
            tool("run", vm=name, command="true")
        return [now > then for now, then in zip(ends(), first)]

    first = ends()
    until(lambda: work() == [True, True, False])


def test_work_on_a_volume_moves_the_end_of_a_default_lifetime(cluster, monkeypatch):
    with cluster.create_volume(unique(), size_mib=1) as volume:
        [parent] = cluster.snapshot("base").fork(volumes={"/data": volume})
        with monkeypatch.context() as patch:
            patch.setattr(forkypig.aio, "_keep", lambda _, keep=forkypig.aio._keep: keep(20))
            fork = parent.throwaway(writable_volumes=True)
        fp("exec", fork.name, "--detach", "--", "sh", "-c", "while sleep 1; do echo >>/data/log; done")
        until(volume.entries)
        # Nothing touches the VM meanwhile. Its disk is quiet, so only the volume can keep it beyond the first minute.
        for size in 45, 90:
            until(lambda size=size: len(volume.read("/log")) > size)
        assert data("vm", "show", fork.name)["state"] == "running"
        fork.delete()
        parent.delete()


def test_limits_of_checkpoints_stay_unless_a_call_names_them(vm):
    def limits(name=vm.name):
        policy = data("vm", "show", name)["checkpoints"]
        return policy["keep"], int(policy["maxBytes"]) >> 30

    fp("checkpoints", "on", vm.name, "--keep", 1000, "--max-size", "20G")
    tool("set_checkpoints", source=vm.name)
    assert limits() == (1000, 20)
    vm.set_checkpoints(keep=500)
    assert limits() == (500, 20)

    fp("checkpoints", "off", vm.name)
    assert not data("vm", "show", vm.name).get("checkpoints")
    assert limits(vm.fork(checkpoints=True)[0].name) == (500, 20)
    fp("checkpoints", "on", vm.name)
    assert limits() == (500, 20)


def test_a_new_interval_keeps_the_rest_of_a_schedule(vm):
    fp("vm", "protect", vm.name, "--snapshot-every", "1h", "--keep", 20, "--replicas", 2)
    fp("vm", "protect", vm.name, "--snapshot-every", "2h")
    schedule = vm.info().snapshots
    assert (schedule.every_ms, schedule.keep, schedule.replicas) == (7_200_000, 20, 2)


def test_a_deny_rule_does_not_widen_an_owners_limit():
    owner = unique()
    before = data("limit", "set", owner, "--allow", "example.org")
    after = data("limit", "set", owner, "--deny", "*:25")
    fp("limit", "rm", owner)
    assert json.dumps(after).replace('["*:25"]', "[]") == json.dumps(before) != json.dumps(after)


def test_an_allow_rule_keeps_the_deny_rules(vm):
    fp("vm", "egress", vm.name, "--egress", "public", "--deny", "secret.example.org")
    assert "secret.example.org" in json.dumps(data("vm", "egress", vm.name, "--allow", "*.example.org"))
    assert "secret.example.org" not in json.dumps(data("vm", "egress", vm.name, "--egress", "public"))
