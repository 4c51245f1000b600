"""Each client reports a fork that runs despite a problem."""

import warnings

import e2b
import pytest

from support import fp, tool, unique

# The guest's agent cannot mount a new id over a directory.
BREAK_MACHINE_ID = "umount /etc/machine-id; rm -f /etc/machine-id; mkdir /etc/machine-id"


def test_python_warns_of_a_failed_step(cluster, vm):
    with warnings.catch_warnings(action="error", category=RuntimeWarning):
        vm.throwaway().delete()
        vm.run(BREAK_MACHINE_ID)
        with pytest.raises(RuntimeWarning):
            vm.fork()
    assert [one.id for one in cluster.vms()] == [vm.id]

    with pytest.warns(RuntimeWarning, match="failed in copy: machine-id: "):
        [copy] = vm.fork(name="copy")
    assert copy.run("hostname").stdout == b"copy\n"


def test_typescript_warns_of_a_failed_step(node, vm):
    output = node(f"""
        import {{ Cluster }} from "forkypig";
        process.on("warning", (warning) => console.log(`${{warning}}`));
        const vm = await new Cluster().vm("{vm.id}");
        await (await vm.fork()).delete();
        await vm.run("{BREAK_MACHINE_ID}");
        await (await vm.fork({{ name: "copy" }})).run("true");
    """)
    [warning] = output.splitlines()
    assert warning.startswith("ForkyPigWarning: a step has failed in copy: machine-id: ")


def test_mcp_lists_a_failed_step(vm):
    [sound] = tool("fork", source=vm.id)
    assert not {"failedSteps", "warnings"} & set(sound)
    vm.run(BREAK_MACHINE_ID)
    [copy] = tool("fork", source=vm.id)
    assert copy["failedSteps"][0].startswith("machine-id: ")


def test_e2b_refuses_only_a_failed_step_of_the_identity(cluster):
    sandbox = e2b.Sandbox.create("base", timeout=900)
    [vm] = cluster.vms()
    vm.run("touch /etc/hostname; mount --bind /etc/hostname /etc/hostname; mount -o remount,bind,ro /etc/hostname")
    assert sandbox.fork()[0].kill()

    vm.run(BREAK_MACHINE_ID)
    assert "own identity: machine-id" in str(sandbox.fork()[0])
    fp("snapshot", "create", vm.id, name := unique())
    with pytest.raises(e2b.SandboxException, match="own identity: machine-id"):
        e2b.Sandbox.create(name)
    assert [one.id for one in cluster.vms()] == [vm.id]
