"""Sandboxes across an upgrade of QEMU, which tests/tests/durability/boot_disk.rs makes between `before` and `after`."""

import forkypig
import pytest
from e2b import Sandbox, SandboxException

from support import fp, shell


@pytest.fixture(scope="session", autouse=True)
def template():
    """Replaces the common fixture: the first test makes the template."""


def test_before():
    fp("vm", "create", "base", "--image", "small", "--memory", "128M", "--wait", "--timeout", "5m")
    shell("base", "busybox mkdir /root; echo built >/built")
    fp("snapshot", "create", "base", "base")
    fp("vm", "suspend", "base")

    box = Sandbox.create(metadata={"job": "7"}, envs={"WORD": "oink"})
    box.files.write("note", "kept")
    box.pause(strict=True)


def test_after_connect_offers_a_reboot():
    (paused,) = Sandbox.list().next_items()
    with pytest.raises(SandboxException, match="needs QEMU.*on_resume='reboot'"):
        Sandbox.connect(paused.sandbox_id)

    with Sandbox.connect(paused.sandbox_id, on_resume="reboot") as box:
        assert box.commands.run("echo $WORD $(<note)").stdout == "oink kept\n"
        assert box.get_info().metadata == {"job": "7"}


def test_after_create_offers_the_metadata():
    with pytest.raises(SandboxException, match="needs QEMU.*forkypig.bootDisk=true"):
        Sandbox.create()
    with pytest.raises(SandboxException, match="must be"):
        Sandbox.create(metadata={"forkypig.bootDisk": "yes"})

    with Sandbox.create(metadata={"forkypig.bootDisk": "true"}, envs={"WORD": "new"}) as box:
        assert box.commands.run("echo $WORD $(</built)").stdout == "new built\n"


def test_after_the_python_package_has_the_option():
    with forkypig.Cluster() as cluster:
        vm = cluster.vm("base")
        vm.resume(boot_disk=True)
        vm.run("echo changed >/built")
        vm.reset("base", boot_disk=True)
        assert vm.run("busybox cat /built").stdout.text == "built\n"

        (copy,) = cluster.snapshot("base").fork(boot_disk=True)
        assert copy.run("busybox cat /built").stdout.text == "built\n"
