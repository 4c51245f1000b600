import io
import random
import time

import e2b
import httpx
import pytest

from e2b_clients.conftest import inside
from support import until


def test_read_write(box):
    """`files.write`, `write_files`, `read`: text, bytes, streams, gzip, metadata"""
    files, large = box.files, random.Random(1).randbytes(1_500_000)
    assert files.write("new/a ü.txt", "grüß", metadata={"kind": "note"}).path == "/home/user/new/a ü.txt"
    assert files.read("~/new/a ü.txt", gzip=True) == "grüß"
    assert files.get_info("new/a ü.txt").metadata == {"kind": "note"}
    for content, gzip in [(large, False), (io.BytesIO(large), False), (large, True)]:
        files.write("large", content, gzip=gzip)
        assert files.read("large", format="bytes") == large
    assert b"".join(files.read("large", format="stream")) == large
    written = files.write_files([{"path": f"/tmp/many/ä{n}", "data": "x" * n} for n in range(30)])
    assert [files.read(one.path) for one in written] == ["x" * n for n in range(30)]
    assert written[3].path == "/tmp/many/ä3"


def test_many_files(box):
    """`files.write_files`: in their order, until one fails"""
    large = random.Random(2).randbytes(700_000)
    files = [{"path": f"/tmp/lot/{n % 7}/{n}", "data": f"{n}\n"} for n in range(1000)]
    files[500:500] = [{"path": "/tmp/lot/twice", "data": data} for data in (b"first", large, b"", b"last")]
    files.insert(700, {"path": "/tmp/lot/large", "data": large})
    assert [one.path for one in box.files.write_files(files)] == [one["path"] for one in files]
    assert box.commands.run("cat /tmp/lot/*/* | sort -n").stdout == "".join(f"{n}\n" for n in range(1000))
    assert box.files.read("/tmp/lot/twice") == "last"
    assert box.files.read("/tmp/lot/large", format="bytes") == large

    def write(*names, data="x"):
        box.files.write_files([{"path": f"/tmp/{name}", "data": data} for name in names])

    with pytest.raises(e2b.InvalidArgumentException, match="/tmp/lot"):
        write("one", r"a\x2db", "lot", *["never"] * 3000, data="x" * 5000)
    assert [box.files.exists(f"/tmp/{name}") for name in (r"a\x2db", "never")] == [True, False]
    for name in 'a"b', "a\tb":
        with pytest.raises(e2b.InvalidArgumentException, match="ambiguous"):
            write(name, "c")


def test_entries(box):
    """`files.make_dir`, `list`, `exists`, `get_info`, `rename`, `remove`"""
    files = box.files
    assert files.make_dir("tree/sub") and not files.make_dir("tree/sub")
    files.write("tree/sub/file", "12345", user="root")
    box.commands.run("ln -s sub tree/link")
    assert [(one.name, one.type.value, one.owner) for one in files.list("tree", depth=2)] == [
        ("link", "symlink", "user"), ("sub", "dir", "user")]
    assert files.get_info("tree/link").symlink_target == "/home/user/tree/sub"
    info = files.rename("/root/tree/sub/file", "tree/sub/moved")
    assert (info.size, info.mode, info.permissions, info.owner) == (5, 0o644, "-rw-r--r--", "root")
    assert abs(info.modified_time.timestamp() - time.time()) < 600
    assert [len(files.list("tree", depth=depth)) for depth in (1, 2)] == [2, 3]
    assert files.exists("tree")
    files.remove("tree")
    assert not files.exists("tree")


def test_file_errors(box):
    """`files`: missing file, folder instead of a file, full disk"""
    for call in box.files.read, box.files.list, box.files.get_info, lambda path: box.files.rename(path, "x"):
        with pytest.raises(e2b.FileNotFoundException, match="/missing"):
            call("/missing")
    with pytest.raises(e2b.InvalidArgumentException):
        box.files.read("/tmp")
    box.commands.run("mount -t tmpfs -o size=4k none /mnt", user="root")
    with pytest.raises(e2b.NotEnoughSpaceException):
        box.files.write("/mnt/large", bytes(20_000_000))


def test_watch(box, flavour):
    """`files.watch_dir`, also recursive"""
    events = []
    options = {"on_event": events.append} if flavour == "async" else {}

    def seen(name, kind):
        if flavour == "sync":
            events.extend(handle.get_new_events())
        return [event for event in events if (event.name, event.type.value) == (name, kind)]

    box.files.make_dir("watched")
    handle = box.files.watch_dir("watched", recursive=True, include_entry=True, **options)
    box.files.write("watched/sub/a", "")
    assert until(lambda: seen("sub/a", "create"))[0].entry.path == "/home/user/watched/sub/a"
    box.commands.run("cd watched/sub; echo >a; chmod +x a; mv a b; rm b")
    until(lambda: seen("sub/b", "remove"))
    assert seen("sub/a", "write") and seen("sub/a", "chmod") and seen("sub/a", "rename")
    handle.stop()
    with pytest.raises(e2b.FileNotFoundException):
        box.files.watch_dir("/missing", **options)


def test_binary_files(binary_box, flavour):
    """`files` with binary protobuf"""
    test_entries(binary_box)
    test_watch(binary_box, flavour)
    binary_box.files.write("note", "", metadata={"kind": "note"})
    assert binary_box.files.get_info("note").metadata == {"kind": "note"}


def test_compose(box):
    """`POST /files/compose` of a sandbox"""
    def compose(sources, destination):
        asked = {"source_paths": [f"parts/{name}" for name in sources], "destination": destination}
        return inside(box, "POST", "/files/compose", json=asked)

    box.files.write_files([{"path": f"parts/{name}", "data": name * 3000} for name in "ab"])
    box.commands.run("mkdir /small; mount -t tmpfs -o size=4k none /small", user="root")
    for sources, destination, status in [("", "x", 400), ("ac", "x", 404), ("a.", "x", 400), ("ab", "parts", 400),
                                         ("ab", "parts/../parts/a", 400), ("ab", "/small/x", 507)]:
        assert compose(sources, destination).status_code == status
    assert compose("bab", "joined/all").json() == {"name": "all", "path": "/home/user/joined/all", "type": "file"}
    assert box.files.read("joined/all") == "".join(name * 3000 for name in "bab")
    assert box.files.get_info("joined/all").owner == "user"
    assert box.files.list("parts") == box.files.list("/small") == []


def test_signed_urls(box):
    """`upload_url`, `download_url`, with expiry"""
    written = httpx.post(box.upload_url("page.html"), files={"file": ("/etc/other", b"<script>")})
    assert written.json() == [{"name": "page.html", "path": "/home/user/page.html", "type": "file"}]
    url = box.download_url("page.html", user="user", use_signature_expiration=600)
    answer = httpx.get(url)
    assert (answer.text, answer.headers["content-type"]) == ("<script>", "text/html")
    assert answer.headers["content-security-policy"] == "sandbox"
    for wrong in [url.replace("page.html", "other"), url.replace("=user", "=root"), url + "9",
                  box.download_url("page.html", use_signature_expiration=-10), url.split("&")[0]]:
        assert httpx.get(wrong).status_code == 401
    assert httpx.post(url, content="changed").status_code == 401
