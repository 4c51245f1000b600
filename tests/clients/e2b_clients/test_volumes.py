import io
import random
import socket
from concurrent.futures import ThreadPoolExecutor

import e2b
import httpx
import pytest

from e2b_clients.conftest import Awaiting
from support import URL, URLS, fp, new_key, unique, until


@pytest.fixture(scope="module")
def Volume(flavour):
    return e2b.Volume if flavour == "sync" else Awaiting(e2b.AsyncVolume)


@pytest.fixture
def volume(Volume):
    created = Volume.create(f"My_{unique()}")
    yield created
    Volume.destroy(created.volume_id)


def paths(volume, path="/", **options):
    return sorted(entry.path for entry in volume.list(path, **options))


def test_volumes(Volume, volume, monkeypatch):
    """`Volume.create`, `connect`, `get_info`, `list`, `destroy`"""
    assert Volume.get_info(volume.volume_id).name == volume.name
    assert volume.volume_id in [one.volume_id for one in Volume.list()]
    with pytest.raises(e2b.VolumeException, match="409"):
        Volume.create(volume.name)

    # Without this variable, only our answers keep the files from E2B's cloud.
    monkeypatch.delenv("E2B_VOLUME_API_URL")
    for handle in volume, Volume.connect(volume.volume_id):
        assert handle._get_volume_config().api_url == f"https://api.localhost:{httpx.URL(URLS[0]).port}"
    assert f"E2B_VOLUME_API_URL='{URL}'" in fp("key", "create", unique(), "--role", "viewer", "--e2b", URL)

    assert [Volume.destroy(volume.volume_id), Volume.destroy(volume.volume_id)] == [True, False]
    with pytest.raises(e2b.NotFoundException):
        Volume.connect(volume.volume_id)


def test_volume_files(volume, tmp_path):
    """`write_file`, `read_file`, `make_dir`, `list`, `get_info`, `exists`, `update_metadata`, `remove` of a volume"""
    content = random.Random(1).randbytes(9_000_000)
    written = volume.write_file("a/b/grüß +&", io.BytesIO(content), uid=7, force=True)
    assert (written.path, written.size, written.uid, written.mode) == ("/a/b/grüß +&", len(content), 7, 0o666)
    assert volume.read_file(written.path, format="bytes") == content

    volume.update_metadata(written.path, gid=8, mode=0o4750)
    info = volume.get_info(written.path)
    assert (info.name, info.uid, info.gid, info.mode) == ("grüß +&", 7, 8, 0o4750)
    assert volume.make_dir("/a/c", mode=0o700).mode == 0o700
    assert [paths(volume), paths(volume, depth=2), paths(volume, "/a/c")] == [["/a"], ["/a", "/a/b", "/a/c"], []]

    # These take several messages.
    names = [f"{number:0200}" for number in range(700)]
    for name in names:
        (tmp_path / name).touch()
    fp("cp", tmp_path, f"volume@{volume.name}:/a/many")
    assert paths(volume, "/a/many") == [f"/a/many/{name}" for name in names]

    volume.remove("/a")
    assert not volume.exists("/a")


def test_volume_errors(volume):
    """volumes: missing and existing paths, full volume, broken and concurrent uploads"""
    volume.write_file("/file", "old")
    for call in volume.read_file, volume.list, volume.remove, volume.make_dir, lambda path: volume.write_file(path, ""):
        for path in "/missing/x", "/file/x":
            with pytest.raises(e2b.NotFoundException):
                call(path)

    fp("volume", "resize", volume.name, "--size", "1M")
    for problem, call in [("409", lambda: volume.write_file("/file", bytes(20 << 20))),
                          ("507.*full", lambda: volume.write_file("/file", bytes(20 << 20), force=True)),
                          ("root", lambda: volume.remove("/x/..")),
                          ("directory", lambda: volume.read_file("/")),
                          ("07777", lambda: volume.update_metadata("/file", mode=0o10000))]:
        with pytest.raises(e2b.VolumeException, match=problem):
            call()

    with socket.create_connection(("127.0.0.1", httpx.URL(URL).port)) as upload:
        upload.sendall(f"PUT /volumecontent/{volume.volume_id}/file?path=file&force=true HTTP/1.1\r\nhost: x\r\n"
                       f"authorization: Bearer {volume.token}\r\ncontent-length: 9\r\n\r\nhalf".encode())
        until(lambda: len(paths(volume)) == 2)
    until(lambda: paths(volume) == ["/file"])
    assert volume.read_file("/file") == "old"

    versions = [letter * 50_000 for letter in "abcdefgh"]
    with ThreadPoolExecutor(len(versions)) as pool:
        list(pool.map(lambda text: volume.write_file("/file", text, force=True), versions))
    assert volume.read_file("/file") in versions and paths(volume) == ["/file"]


def test_volume_tokens(Volume, volume):
    """tokens of volumes; volumes of other owners"""
    volume.write_file("/file", "text")
    owner = unique()
    key = new_key(owner=owner, name=owner)
    assert Volume.list(api_key=key) == [] and not Volume.destroy(volume.volume_id, api_key=key)
    theirs = Volume.create("theirs", api_key=key)
    with pytest.raises(e2b.AuthenticationException):
        volume.read_file("/file", token=theirs.token)

    fp("share", "volume", volume.name, "--with", owner)
    shared = Volume.connect(volume.volume_id, api_key=key)
    assert shared.read_file("/file") == "text"
    viewed = Volume.connect(volume.volume_id, api_key=new_key(role="viewer"))
    for call in [lambda: shared.remove("/file"), lambda: viewed.read_file("/file"),
                 lambda: Volume.destroy(volume.volume_id, api_key=key)]:
        with pytest.raises(e2b.VolumeException, match="403"):
            call()

    assert Volume.destroy(theirs.volume_id, api_key=key)
    fp("key", "revoke", owner)
    with pytest.raises(e2b.AuthenticationException):
        shared.read_file("/file", api_url=URLS[0])


def test_volume_mounts(Sandbox, volume):
    """`volume_mounts`; in Python also with forks, pauses and snapshots"""
    volume.write_file("/in/log", "client\n", force=True)
    with Sandbox.create(volume_mounts={"/mnt/data": volume.name}) as sandbox:
        assert sandbox.get_info().volume_mounts == [{"name": volume.name, "path": "/mnt/data"}]
        sandbox.commands.run("cd /mnt/data && echo $USER >>in/log && ln -s in/log link && mkfifo in/pipe")
        sandbox.files.write("/home/user/project/file", "moved")
        sandbox.files.rename("/home/user/project", "/mnt/data/project")
        assert volume.read_file("/project/file") == "moved" and not sandbox.files.exists("/home/user/project")
        sandbox.files.rename("/mnt/data/project/file", "/home/user/back")
        assert sandbox.files.read("/home/user/back") == "moved" and not volume.exists("/project/file")
        sandbox.pause()
        with sandbox.connect().fork()[0] as fork:
            fork.commands.run("echo fork >>/mnt/data/link")
        assert sandbox.files.read("/mnt/data/link") == "client\nuser\nfork\n"

        volume.write_file("/link", "replaced", force=True)
        assert sandbox.files.read("/mnt/data/in/log") == "replaced"

        appender = "exec >>/mnt/data/open; touch /tmp/armed; until [ -e /tmp/go ]; do sleep 0.1; done; echo later"
        appending = sandbox.commands.run(appender, background=True)
        sandbox.commands.run("until [ -e /tmp/armed ]; do sleep 0.1; done")
        sandbox.files.write("/mnt/data/open", "replaced\n")
        sandbox.files.write("/tmp/go", "")
        appending.wait()
        assert volume.read_file("/open") == "replaced\nlater\n"
        snapshot = sandbox.create_snapshot().snapshot_id

    assert (volume.get_info("/link").target, volume.get_info("/in/pipe").type) == ("in/log", "unknown")
    for mounts in None, {"/elsewhere": volume.name}:
        with Sandbox.create(snapshot, volume_mounts=mounts) as without:
            with pytest.raises(e2b.CommandExitException):
                without.commands.run("echo lost >/mnt/data/result", user="root")
    with Sandbox.create("tiny", volume_mounts={"/data": volume.name}) as booted:
        booted.files.write("/data/last", "word")
    assert volume.read_file("/last") == "word"
    with pytest.raises(e2b.SandboxException, match="missing"):
        Sandbox.create(volume_mounts={"/data": "missing"})
    with pytest.raises(e2b.SandboxException, match="400.*cannot mount"):
        Sandbox.create(volume_mounts={"/etc/passwd": volume.name})
