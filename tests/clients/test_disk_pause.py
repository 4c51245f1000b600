"""Pauses without memory. tests/tests/durability/boot_disk.rs ends node2 between the two tests."""

import pytest
from e2b import Sandbox

from support import data, fp, until


@pytest.fixture(scope="session", autouse=True)
def template():
    """Replaces the common fixture: the first test makes the template."""


def create(lifecycle):
    box = Sandbox.create(lifecycle=lifecycle)
    box.files.write_files([{"path": path, "data": "kept"} for path in ("disk", "/dev/shm/memory")])
    return box


def test_pause_on_node2():
    fp("vm", "create", "base", "--image", "small", "--memory", "128M", "--node", "node2", "--wait", "--timeout", "5m")
    # With a second copy, the sandboxes could start on either node.
    fp("snapshot", "create", "base", "base", "--replicas", "1")
    fp("vm", "rm", "--force", "base")

    called = create({"on_timeout": "pause", "auto_resume": True})
    timed = create({"on_timeout": {"action": "pause", "mode": "filesystem"}})
    called.pause(mode="filesystem")
    assert not called.is_running()
    timed.set_timeout(1)

    def is_copied(vm):
        assert vm["node"] == "node2"
        return vm["state"] == "suspended" and not vm["copies"].get("singleCopy")

    until(lambda: all(map(is_copied, data("vm", "ls")["items"])))


def test_connect_without_node2():
    paused = until(lambda: Sandbox.list().next_items())
    assert len(paused) == 2
    for info in paused:
        with Sandbox.connect(info.sandbox_id) as box:
            assert box.files.read("disk") == "kept" and not box.files.exists("/dev/shm/memory")

            box.files.write("/dev/shm/memory", "new")
            box.pause()
            assert box.connect().files.read("/dev/shm/memory") == "new"
