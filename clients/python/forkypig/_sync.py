"""The blocking client. It runs the client for asyncio on a thread of its own, so all threads can share it."""

from __future__ import annotations

import asyncio
import functools
import os
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar

from . import aio
from ._screen import Screen as _AsyncScreen

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")
Inner = TypeVar("Inner", bound=aio.Object)

_loops: dict[int, asyncio.AbstractEventLoop] = {}
"""By process id: a child of os.fork() has no threads."""
_starting = threading.Lock()

# A child must not inherit the lock from a thread that it lacks.
os.register_at_fork(before=_starting.acquire, after_in_parent=_starting.release, after_in_child=_starting.release)


def _wait(work: Coroutine[Any, Any, T]) -> T:
    with _starting:
        if not (loop := _loops.get(os.getpid())):
            loop = _loops[os.getpid()] = asyncio.new_event_loop()
            threading.Thread(target=loop.run_forever, name="forkypig", daemon=True).start()
    future = asyncio.run_coroutine_threadsafe(work, loop)
    try:
        return future.result()
    finally:
        future.cancel()  # After Ctrl-C, this ends the call.


def _wrapped(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]], wrap: Callable[[T], R],
) -> Callable[Concatenate[Any, P], R]:
    """Makes a blocking method with the same arguments and documentation, whose result passes through `wrap`."""

    @functools.wraps(method)
    def blocking(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return wrap(_wait(method(self._inner, *args, **kwargs)))

    return blocking


def _plain(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    return _wrapped(method, lambda result: result)


def _vm(vm: aio.Vm) -> Vm:
    return Vm(vm)


def _snapshot(snapshot: aio.Snapshot) -> Snapshot:
    return Snapshot(snapshot)


def _vms(vms: list[aio.Vm]) -> list[Vm]:
    return [Vm(vm) for vm in vms]


def _groups(groups: list[aio.Group]) -> list[Group]:
    return [Group(group) for group in groups]


def _volumes(volumes: list[aio.Volume]) -> list[Volume]:
    return [Volume(volume) for volume in volumes]


class _Object(Generic[Inner]):
    def __init__(self, inner: Inner) -> None:
        self._inner, self.id, self.name = inner, inner.id, inner.name

    def __repr__(self) -> str:
        return repr(self._inner)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        _wait(self._inner.__aexit__())


class Snapshot(_Object[aio.Snapshot]):
    """A VM's memory, processes and disk at one moment. A `with` block deletes one that was not looked up."""

    fork = _wrapped(aio.Snapshot.fork, _vms)
    map = _plain(aio.Snapshot.map)
    log = _plain(aio.Snapshot.log)
    diff = _plain(aio.Snapshot.diff)
    step = _wrapped(aio.Snapshot.step, _snapshot)
    throwaway = _wrapped(aio.Snapshot.throwaway, _vm)
    set_checkpoints = _plain(aio.Snapshot.set_checkpoints)
    bisect = _plain(aio.Snapshot.bisect)
    apply = _plain(aio.Snapshot.apply)
    tag = _plain(aio.Snapshot.tag)
    export = _plain(aio.Snapshot.export)
    push = _plain(aio.Snapshot.push)
    warm = _plain(aio.Snapshot.warm)
    delete = _plain(aio.Snapshot.delete)


class Screen:
    """The screen, keyboard and pointer of a VM. A point is (x, y), from the top left."""

    def __init__(self, inner: _AsyncScreen) -> None:
        self._inner = inner

    screenshot = _plain(_AsyncScreen.screenshot)
    move = _plain(_AsyncScreen.move)
    click = _plain(_AsyncScreen.click)
    drag = _plain(_AsyncScreen.drag)
    scroll = _plain(_AsyncScreen.scroll)
    press = _plain(_AsyncScreen.press)
    type = _plain(_AsyncScreen.type)
    key_down = _plain(_AsyncScreen.key_down)
    key_up = _plain(_AsyncScreen.key_up)
    button_down = _plain(_AsyncScreen.button_down)
    button_up = _plain(_AsyncScreen.button_up)


class Vm(_Object[aio.Vm]):
    """A virtual machine. Leaving its `with` block deletes it, unless it was only looked up."""

    fork = _wrapped(aio.Vm.fork, _vms)
    map = _plain(aio.Vm.map)
    log = _plain(aio.Vm.log)
    diff = _plain(aio.Vm.diff)
    step = _wrapped(aio.Vm.step, _snapshot)
    throwaway = _wrapped(aio.Vm.throwaway, _vm)
    set_checkpoints = _plain(aio.Vm.set_checkpoints)
    bisect = _plain(aio.Vm.bisect)
    apply = _plain(aio.Vm.apply)
    undo = _plain(aio.Vm.undo)
    redo = _plain(aio.Vm.redo)
    info = _plain(aio.Vm.info)
    run = _plain(aio.Vm.run)
    read = _plain(aio.Vm.read)
    write = _plain(aio.Vm.write)
    wait_for_port = _plain(aio.Vm.wait_for_port)
    expose = _plain(aio.Vm.expose)
    set_egress = _plain(aio.Vm.set_egress)
    connections = _plain(aio.Vm.connections)
    snapshot = _wrapped(aio.Vm.snapshot, Snapshot)
    resize = _plain(aio.Vm.resize)
    suspend = _plain(aio.Vm.suspend)
    resume = _plain(aio.Vm.resume)
    delete = _plain(aio.Vm.delete)

    def screen(self, max_width: int = 0) -> Screen:
        """Returns the screen, keyboard and pointer. With `max_width`, pictures and points are scaled down alike."""
        return Screen(self._inner.screen(max_width))

    def reset(self, snapshot: Snapshot | str, *, boot_disk: bool = False) -> None:
        """Puts memory, processes and disk back to a snapshot. `boot_disk` takes only the disk, and boots it."""
        _wait(self._inner.reset(snapshot if isinstance(snapshot, str) else snapshot.id, boot_disk=boot_disk))

    @contextmanager
    def forward(self, port: int) -> Iterator[int]:
        """Yields a port on 127.0.0.1 that leads to a TCP port of the guest."""
        forwarding = self._inner.forward(port)
        local = _wait(forwarding.__aenter__())
        try:
            yield local
        finally:
            _wait(forwarding.__aexit__(None, None, None))


class Group(_Object[aio.Group]):
    """VMs that share a private network and are forked together. A `with` block deletes a group from `fork`."""

    members = _wrapped(aio.Group.members, _vms)
    fork = _wrapped(aio.Group.fork, _groups)
    delete = _plain(aio.Group.delete)


class Volume(_Object[aio.Volume]):
    """A directory that outlives VMs. Leaving its `with` block deletes it, unless it was only looked up."""

    info = _plain(aio.Volume.info)
    resize = _plain(aio.Volume.resize)
    read = _plain(aio.Volume.read)
    write = _plain(aio.Volume.write)
    download = _plain(aio.Volume.download)
    upload = _plain(aio.Volume.upload)
    entries = _plain(aio.Volume.entries)
    remove = _plain(aio.Volume.remove)
    delete = _plain(aio.Volume.delete)


class Cluster:
    """A connection to any node's HTTP gateway. It defaults to FORKYPIG_URL and FORKYPIG_KEY, or the saved login."""

    def __init__(self, url: str | None = None, key: str | None = None) -> None:
        self._inner = aio.Cluster(url, key)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @contextmanager
    def lease(self, ttl: float = 60) -> Iterator[str]:
        """Yields a lease for `fork`. Its forks are deleted with the block, or `ttl` after this program has died."""
        leasing = self._inner.lease(ttl)
        lease = _wait(leasing.__aenter__())
        try:
            yield lease
        finally:
            _wait(leasing.__aexit__(None, None, None))

    close = _plain(aio.Cluster.close)
    create = _wrapped(aio.Cluster.create, Vm)
    vm = _wrapped(aio.Cluster.vm, Vm)
    vms = _wrapped(aio.Cluster.vms, _vms)
    snapshot = _wrapped(aio.Cluster.snapshot, Snapshot)
    import_snapshot = _wrapped(aio.Cluster.import_snapshot, Snapshot)
    import_disk = _plain(aio.Cluster.import_disk)
    pull = _wrapped(aio.Cluster.pull, Snapshot)
    pull_image = _plain(aio.Cluster.pull_image)
    build = _wrapped(aio.Cluster.build, Snapshot)
    group = _wrapped(aio.Cluster.group, Group)
    create_volume = _wrapped(aio.Cluster.create_volume, Volume)
    volume = _wrapped(aio.Cluster.volume, Volume)
    volumes = _wrapped(aio.Cluster.volumes, _volumes)
    create_secret = _plain(aio.Cluster.create_secret)
    secrets = _plain(aio.Cluster.secrets)
    delete_secret = _plain(aio.Cluster.delete_secret)
