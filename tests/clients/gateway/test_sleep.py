"""Idle VMs sleep, and requests wake them."""

import time
from concurrent.futures import ThreadPoolExecutor

import httpx

import forkypig
from support import data, fp, shell, until


def asleep(vm):
    shown = data("vm", "show", vm)
    return shown["state"] == "suspended" and shown["pid"] == 0


def test_each_kind_of_request_wakes_a_vm_and_is_answered(web, vm, tmp_path):
    shell(vm, "echo memory >/run/note; echo disk >/root/note; sync; echo 3 >/proc/sys/vm/drop_caches")
    fp("vm", "sleep", vm, "--after", "1s")
    until(lambda: asleep(vm))
    with ThreadPoolExecutor(5) as threads:
        assert list(threads.map(lambda _: web.get("/").json()["vm"], range(5))) == [vm] * 5
    until(lambda: asleep(vm))
    fp("cp", f"{vm}:/run/note", tmp_path)
    assert (tmp_path / "note").read_text() == "memory\n"
    until(lambda: asleep(vm))
    with forkypig.Cluster() as cluster:
        with cluster.vm(vm).forward(8000) as port:
            assert httpx.get(f"http://127.0.0.1:{port}", timeout=60).json()["count"] == 6
        until(lambda: asleep(vm))
        with cluster.vm(vm).fork(sleep_after=1)[0] as copy:
            until(lambda: asleep(copy.name))
    until(lambda: asleep(vm))
    # The previous suspension stays until the latest one has its second copy.
    until(lambda: len([one for one in data("snapshot", "ls")["items"] if one["vmName"] == vm]) == 1)
    assert shell(vm, "cat /root/note") == "disk\n"


def test_commands_and_connections_keep_a_vm_awake(web, vm):
    with web.stream("GET", "/drip") as answer:
        fp("vm", "sleep", vm, "--after", "1s")
        assert len(list(zip(range(40), answer.iter_lines()))) == 40
    assert shell(vm, "sleep 4; echo done") == "done\n"


def test_processor_use_keeps_a_vm_awake(vm):
    shell(vm, "yes >/dev/null 2>&1 &")
    fp("vm", "sleep", vm, "--after", "3s")
    time.sleep(7)
    assert data("vm", "show", vm)["state"] == "running"
