"""The client for asyncio. Times are in seconds."""

from __future__ import annotations

import asyncio
import io
import logging
import math
import os
import warnings
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Protocol, Self

from . import _apply, _archives, _egress, _images, _logins, _loopback, _projects, _rates, _streams, _volumes
from ._api import Api, call
from ._egress import Egress
from ._files import REPLACE_FILE
from ._rates import Rates
from ._results import CommandError, Error, Output, Result, fork_error, fork_warnings
from ._sandbox import NO_STEP, SERVICES, STEP
from ._screen import Screen
from .v1 import (
    archive_pb2, egress_pb2, gateway_pb2, guest_pb2, history_pb2, lease_pb2, map_pb2, screen_pb2, snapshot_pb2,
    template_pb2, vm_pb2, volume_content_pb2, volume_pb2,
)

Command = str | Sequence[str]
"""A command line for `sh -c`, or a program with its arguments."""


class Identified(Protocol):
    """A VM, a snapshot or a volume, of this client or of the blocking one."""

    @property
    def id(self) -> str: ...


Mounts = Mapping[str, Identified | str]
"""Volumes by their path in the guest. Each is a `Volume`, a name, or `NAME:ro` for a read-only mount."""


class Cluster:
    """A connection to any node's HTTP gateway. It defaults to FORKYPIG_URL and FORKYPIG_KEY, or the saved login."""

    def __init__(self, url: str | None = None, key: str | None = None) -> None:
        self._url = (url or os.environ.get("FORKYPIG_URL", "")).strip()
        self._key = key.strip() if key else _logins.FoundKey(os.environ.get("FORKYPIG_KEY", "").strip())

    @cached_property
    def api(self) -> Api:
        """The generated clients, for calls that have no method here."""
        # A key without an address may be another cluster's, and a login may have more rights than an empty key.
        if self._key or "FORKYPIG_KEY" in os.environ:
            return Api(self._url, self._key)
        login = _logins.saved(self._url)
        return Api(self._url or login.url, login.key)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connection. The VMs continue to run."""
        if "api" in vars(self):
            self.api.channel.close()

    async def create(
        self, name: str, image: str, *, cpus: int = 1, memory_mib: int = 0, group: str = "",
        ttl: float | None = None, sleep_after: float | None = None, egress: Egress | None = None,
        volumes: Mounts | None = None, max_cpus: int = 0, max_memory_mib: int = 0, rates: Rates | None = None,
        nested: bool = False, screen: tuple[int, int] | None = None, checkpoints: bool = False,
    ) -> Vm:
        """Boots a VM, and waits until it runs. It is deleted after `ttl`.

        `image` is a name, or docker://NAME:TAG, which is imported if it is missing: see `pull_image`.
        Within `max_cpus` and `max_memory_mib`, the VM and its forks can change their size without a boot.
        With `nested`, the guest gets nested virtualization and performance counters, which weaken its isolation.
        `screen` is a width and a height, and gives the VM `Vm.screen`. For `checkpoints`, see `Vm.set_checkpoints`.
        """
        if ":" in image:
            image = await self.pull_image(image)

        request = vm_pb2.CreateVmRequest(
            name=name, image=image, cpus=cpus, memory_bytes=memory_mib << 20, group=group, keep=_keep(ttl),
            sleep_after_ms=_ms(sleep_after), network=vm_pb2.Network(egress=_egress.message(egress)),
            volumes=_mounts(volumes), max_cpus=max_cpus, max_memory_bytes=max_memory_mib << 20,
            rates=_rates.message(rates), nested=nested, checkpoints=_checkpoints(checkpoints or None),
            screen=screen_pb2.ScreenSize(width=screen[0], height=screen[1]) if screen else None,
        )
        vm = Vm(self.api, (await call(self.api.vms.CreateVm, request)).id, name, _is_created=True)
        await vm._wait(vm_pb2.WAIT_FOR_RUNNING, 0, 3600)
        return vm

    @asynccontextmanager
    async def lease(self, ttl: float = 60) -> AsyncIterator[str]:
        """Yields a lease for `fork`. Its forks are deleted with the block, or `ttl` after this program has died."""
        lease = (await call(self.api.leases.CreateLease, lease_pb2.CreateLeaseRequest(ttl_ms=_ms(ttl)))).id

        async def renew() -> None:
            while True:
                await asyncio.sleep(ttl / 6)
                try:
                    await call(self.api.leases.RenewLease, lease_pb2.RenewLeaseRequest(lease=lease))
                except Error as error:
                    logging.getLogger("forkypig").warning("a lease could not be renewed: %s", error)

        renewing = asyncio.create_task(renew())
        try:
            yield lease
        finally:
            renewing.cancel()
            await call(self.api.leases.EndLease, lease_pb2.EndLeaseRequest(lease=lease))

    async def vm(self, name: str) -> Vm:
        """Finds a VM by its name or id."""
        found = await call(self.api.vms.GetVm, vm_pb2.GetVmRequest(vm=name))
        return Vm(self.api, found.id, found.name)

    async def vms(self) -> list[Vm]:
        """Lists the VMs that the key may see."""
        parts = await call(self.api.vms.ListVms, vm_pb2.ListVmsRequest())
        return [Vm(self.api, vm.id, vm.name) for part in parts for vm in part.vms]

    async def snapshot(self, name: str) -> Snapshot:
        """Finds a snapshot by its name or id, or as VM~N."""
        found = await call(self.api.snapshots.GetSnapshot, snapshot_pb2.GetSnapshotRequest(snapshot=name))
        return Snapshot(self.api, found.id, found.name)

    async def import_snapshot(self, file: str | Path, *, name: str = "") -> Snapshot:
        """Reads a file of `Snapshot.export`. Its forks have no network access unless they get an `egress`."""
        made = (await _archives.import_(self.api, archive_pb2.ImportSnapshotRequest(name=name), Path(file))).snapshot
        return Snapshot(self.api, made.id, made.name, _is_created=True)

    async def import_disk(self, file: str | Path, *, name: str = "") -> str:
        """Makes an image of the disk in a file of `Snapshot.export`, and returns its name."""
        request = archive_pb2.ImportSnapshotRequest(name=name, disk_only=True)
        return (await _archives.import_(self.api, request, Path(file))).image.name

    async def pull(self, reference: str, *, name: str = "", login: tuple[str, str] | None = None) -> Snapshot:
        """Makes the node fetch a snapshot from REGISTRY/NAME:TAG. `login` is a user and a password."""
        request = archive_pb2.PullSnapshotRequest(reference=reference, name=name, login=_login(login))
        made = await call(self.api.archives.PullSnapshot, request)
        return Snapshot(self.api, made.id, made.name, _is_created=True)

    async def pull_image(
        self, image: str, *, refresh: bool = False, login: tuple[str, str] | None = None,
        progress: _images.Progress | None = _images.print_progress,
    ) -> str:
        """Makes the node import docker://NAME:TAG if it is missing, and returns the image's name.

        With `refresh`, it asks the registry in any case. `login` is a user and a password. `progress` gets lines of
        text, which go to standard error by default.
        """
        request = archive_pb2.PullImageRequest(reference=_images.reference(image), refresh=refresh, login=_login(login))
        return await call(partial(_images.pull, self.api, progress), request)

    async def build(
        self, name: str, project: _projects.Project, *, logins: _projects.Logins | None = None,
        skip_cache: bool = False, progress: _images.Progress | None = _images.print_progress,
    ) -> Snapshot:
        """Makes a node build and start a `Compose` project or a `Dockerfile`, and returns the warm snapshot.

        Unchanged steps do not run again. `logins` has a user and a password for each registry's HOST[:PORT], which
        no guest gets. Raises BuildError if the project is at fault.
        """
        built = await _projects.build(self.api, project, name, logins=logins, skip_cache=skip_cache, progress=progress)
        return Snapshot(self.api, built, name, _is_created=True)

    async def group(self, name: str) -> Group:
        """Finds a group. `create(..., group=name)` makes one."""
        found = await call(self.api.vms.GetGroup, vm_pb2.GetGroupRequest(group=name))
        return Group(self.api, found.id, found.name)

    async def create_volume(
        self, name: str, *, size_mib: int = 0, node: str = "", owner: _volumes.Owner | None = None,
    ) -> Volume:
        """Creates an empty volume, which holds 10 GiB by default, or less if the owner's quota leaves less.

        `owner` is a uid, or (uid, gid). By default, it is the owner of the directory that the volume covers.
        """
        request = volume_pb2.CreateVolumeRequest(name=name, limit_bytes=size_mib << 20, node=node)
        created = await call(self.api.volumes.CreateVolume, request)
        if owner is not None:
            top = volume_content_pb2.UpdatePathRequest(
                volume=created.id, path="/", permissions=_volumes.permissions(owner),
            )
            await call(self.api.volume_content.UpdatePath, top)
        return Volume(self.api, created.id, name, _is_created=True)

    async def volume(self, name: str) -> Volume:
        """Finds a volume by its name or id."""
        found = await call(self.api.volumes.GetVolume, volume_pb2.GetVolumeRequest(volume=name))
        return Volume(self.api, found.id, found.name)

    async def volumes(self) -> list[Volume]:
        """Lists the volumes that the key may see."""
        parts = await call(self.api.volumes.ListVolumes, volume_pb2.ListVolumesRequest())
        return [Volume(self.api, volume.id, volume.name) for part in parts for volume in part.volumes]

    async def create_secret(self, name: str, value: str, *, replace: bool = False) -> None:
        """Stores a value for `Egress.inject`, encrypted. No guest and no call can read it."""
        request = egress_pb2.CreateSecretRequest(name=name, value=value, replace=replace)
        await call(self.api.egress.CreateSecret, request)

    async def secrets(self) -> list[str]:
        """Lists the names of the secrets."""
        return [one.name for one in (await call(self.api.egress.ListSecrets, egress_pb2.ListSecretsRequest())).secrets]

    async def delete_secret(self, name: str) -> None:
        """Deletes a secret. Requests that need it fail from then on."""
        await call(self.api.egress.DeleteSecret, egress_pb2.DeleteSecretRequest(name=name))


@dataclass(frozen=True)
class Object(ABC):
    """Something in the cluster. Leaving its `async with` block deletes it, unless it was only looked up."""

    _api: Api = field(repr=False, compare=False)
    id: str
    name: str
    _is_created: bool = field(default=False, repr=False, compare=False)
    """Whether the call that returned this handle has created the object."""

    @abstractmethod
    async def delete(self) -> None:
        """Deletes the object, even while it runs."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if not self._is_created:
            return
        try:
            await self.delete()
        except Error as error:
            if error.reason != "NOT_FOUND":
                raise


class Source(Object):
    """A VM or a snapshot."""

    _PREFIX = ""

    async def fork(
        self, count: int = 1, *, name: str = "", node: str = "", spread: bool = False, ttl: float | None = None,
        sleep_after: float | None = None, settings: Mapping[str, str] | None = None,
        secrets: Mapping[str, str | bytes] | None = None, egress: Egress | None = None, boot_disk: bool = False,
        volumes: Mounts | None = None, inherit_volumes: bool = True, cpus: int = 0, memory_mib: int = 0,
        disk_mib: int = 0, rates: Rates | None = None, checkpoints: bool | None = None, lease: str = "",
        labels: Mapping[str, str] | None = None, queue: float | None = None,
    ) -> list[Vm]:
        """Makes running copies: all or none. `fpguest get KEY` in a copy prints a setting or a secret.

        With `boot_disk`, copies of a snapshot boot its disk, without its processes.
        `volumes` adds to those that the copies share with the source. `cpus` and `memory_mib` must be within the
        source's maxima. `checkpoints` replaces the setting that the copies inherit. A `lease` from `Cluster.lease`
        takes the place of `ttl`. If the cluster is full, the call waits for up to `queue` seconds.
        A copy that runs despite a problem, such as a failed step of its new identity, causes a RuntimeWarning.
        """
        if lease and ttl is not None:
            raise ValueError("lease and ttl exclude each other")
        request = vm_pb2.ForkRequest(
            source=self._PREFIX + self.id, count=count, name=name, node=node, spread=spread, labels=labels,
            keep=lease_pb2.Keep(lease=lease) if lease else _keep(ttl), queue_ms=_ms(queue),
            sleep_after_ms=_ms(sleep_after), settings=settings, egress=_egress.message(egress),
            secrets={key: _bytes(value) for key, value in (secrets or {}).items()}, boot_disk=boot_disk,
            volumes=_mounts(volumes), no_volumes=not inherit_volumes, cpus=cpus, memory_bytes=memory_mib << 20,
            disk_bytes=disk_mib << 20, rates=_rates.message(rates), checkpoints=_checkpoints(checkpoints),
        )
        return await self._fork(request)

    async def _fork(self, request: vm_pb2.ForkRequest) -> list[Vm]:
        # After the default deadline, the forks would still start, and nobody would delete them.
        forked = await call(self._api.vms.Fork, request, timeout=3600)
        children = forked.children
        vms = [Vm(self._api, child.id, child.name, _is_created=True) for child in children]
        await _all_or_none(vms, (fork_error(child) for child in children if child.error))
        await _warn(vms, [*forked.warnings, *fork_warnings(children)])
        return vms

    async def throwaway(
        self, *, network: bool = False, writable_volumes: bool = False, ttl: float | None = None,
    ) -> Vm:
        """Makes a fork that changes nothing outside itself, for a dry run or for grading. Use it in a `with` block.

        Its `diff()` says what its commands have changed. Without `ttl`, it is deleted after an hour without use.
        """
        request = vm_pb2.ForkRequest(
            source=self._PREFIX + self.id, count=1, checkpoints=_checkpoints(False),
            keep=_keep(3600 if ttl is None else ttl), renews_ttl=ttl is None,
            egress=_egress.message(None if network else Egress("none")), read_only_volumes=not writable_volumes,
            settings={"forkypig.temporary": "test"},
        )
        return (await self._fork(request))[0]

    async def set_checkpoints(self, enabled: bool = True, *, keep: int = 0, max_size_mib: int = 0) -> None:
        """Takes a snapshot after each step of this VM, or of each later fork of this snapshot.

        Beyond `keep` or `max_size_mib`, old checkpoints are thinned out. A limit that you leave out keeps its value,
        at first 256 and 4096.
        """
        policy = vm_pb2.CheckpointPolicy(enabled=enabled, keep=keep, max_bytes=max_size_mib << 20)
        request = history_pb2.SetCheckpointsRequest(source=self._PREFIX + self.id, checkpoints=policy)
        await call(self._api.history.SetCheckpoints, request)

    async def step(self, back: int = 0) -> Snapshot:
        """Returns the snapshot of `back` steps ago, which the command line calls VM~N."""
        request = snapshot_pb2.GetSnapshotRequest(snapshot=f"{self.id}~{back}")
        found = await call(self._api.snapshots.GetSnapshot, request)
        return Snapshot(self._api, found.id, found.name)

    async def bisect(
        self, command: Command, *, good: Identified | str = "", jobs: int = 0, env: Mapping[str, str] | None = None,
        user: str = "", timeout: float | None = None, network: bool = False, writable_volumes: bool = False,
    ) -> history_pb2.BisectResponse:
        """Finds the step since which a command fails, in temporary forks. Exit codes are those of `git bisect run`.

        The result has `first_bad`, `last_good`, and the `untested` steps between them.
        """
        request = history_pb2.BisectRequest(
            source=self._PREFIX + self.id, good=good if isinstance(good, str) else good.id, jobs=jobs, user=user,
            argv=[word.decode() for word in _argv(command)], env=map("=".join, (env or {}).items()),
            timeout_ms=_ms(timeout), network=network, writable_volumes=writable_volumes,
        )
        return (await call(self._api.history.Bisect, request))[-1]

    async def log(self) -> history_pb2.History:
        """Returns the steps and snapshots that led here, newest first, and the image."""
        return await call(self._api.history.GetHistory, history_pb2.GetHistoryRequest(source=self._PREFIX + self.id))

    async def diff(
        self, before: Identified | str = "", *, path: str = "", patch: bool = False,
    ) -> list[history_pb2.Difference]:
        """Compares files, programs and ports with another VM or snapshot, by default with this one's origin."""
        other = before if isinstance(before, str) else before.id
        request = history_pb2.DiffRequest(before=other, after=self._PREFIX + self.id, path=path, patch=patch)
        return [one for part in await call(self._api.history.Diff, request) for one in part.differences]

    async def apply(
        self, path: str, target: str | Path, *, vm: Identified | str = "", since: Identified | str = "",
        step: bool = False, on_conflict: _apply.OnConflict = "stop", dry_run: bool = False,
        include_ignored: bool = False, again: bool = False, snapshot: bool = True,
    ) -> history_pb2.ApplyResponse:
        """Merges what has changed at `path` into `target`, which is a path in `vm`, or else a local directory.

        The options are those of `fpagent apply`, and a local target needs that program. Raises ConflictError if
        conflicts remain.
        """
        if on_conflict not in _apply.POLICIES:
            raise ValueError(f"on_conflict must be one of {', '.join(_apply.POLICIES)}")
        changes = history_pb2.ChangeSource(
            source=self._PREFIX + self.id, path=path, since=since if isinstance(since, str) else since.id, step=step,
        )
        options = history_pb2.ApplyOptions(
            on_conflict=_apply.POLICIES[on_conflict], dry_run=dry_run, include_ignored=include_ignored, again=again,
        )
        request = history_pb2.ApplyRequest(changes=changes, options=options, no_snapshot=not snapshot)
        if not vm:
            return _apply.checked(await _apply.into_directory(self._api, request, os.fspath(target)))

        request.vm = vm if isinstance(vm, str) else vm.id
        request.path = os.fspath(target)
        return _apply.checked(await _apply.into_vm(self._api, request))

    async def map(
        self, command: Command, inputs: Iterable[str | bytes], *, parallel: int = 8, spread: bool = False,
        retries: int = 2, timeout: float | None = None, egress: Egress | None = None,
        volumes: Mounts | None = None, inherit_volumes: bool = True,
    ) -> list[Result]:
        """Runs a command once for each standard input, each time in a new fork. Results are in the inputs' order."""
        items = [_bytes(item) for item in inputs]
        if not items:
            return []
        request = map_pb2.StartMapRequest(
            source=self._PREFIX + self.id, count=len(items), inputs=items, argv=_argv(command), parallel=parallel,
            spread=spread, retries=retries, limit_ms=_ms(timeout), lease_ttl_ms=60_000,
            egress=_egress.message(egress), volumes=_mounts(volumes), no_volumes=not inherit_volumes,
        )
        started = await call(self._api.maps.StartMap, request)
        try:
            parts = await call(self._api.maps.ReadMap, map_pb2.ReadMapRequest(map=started.id))
        finally:
            await call(self._api.maps.DeleteMap, map_pb2.DeleteMapRequest(map=started.id, force=True))
        if parts[-1].ended.state != map_pb2.MAP_STATE_FINISHED:
            raise Error(parts[-1].ended.reason or "the map was cancelled")
        return [
            Result(one.exit_code if one.HasField("exit_code") else None, Output(one.stdout), Output(one.stderr),
                   one.error, one.truncated)
            for one in sorted((one for part in parts for one in part.results), key=lambda one: one.index)
        ]


class Snapshot(Source):
    """A VM's memory, processes and disk at one moment."""

    _PREFIX = "@"

    async def tag(self, name: str) -> None:
        """Names the snapshot. A checkpoint with a name outlives its VM."""
        await call(self._api.snapshots.TagSnapshot, snapshot_pb2.TagSnapshotRequest(snapshot=self.id, name=name))

    async def export(
        self, file: str | Path, *, since: Identified | str = "", disk_only: bool = False, with_commands: bool = False,
    ) -> None:
        """Writes an archive without what `since` has, or only the disk as qcow2.

        `with_commands` adds the command lines of the latest steps, which can contain secrets.
        """
        if since and disk_only:
            raise ValueError("since and disk_only exclude each other")
        request = archive_pb2.ExportSnapshotRequest(snapshot=self.id, disk_only=disk_only, with_commands=with_commands)
        if since:
            request.since = since if isinstance(since, str) else since.id
        await _archives.export(self._api, request, Path(file))

    async def push(self, reference: str, *, login: tuple[str, str] | None = None) -> archive_pb2.RegistryTransfer:
        """Makes the node send the snapshot to REGISTRY/NAME:TAG, with all that was in the guest's memory."""
        request = archive_pb2.PushSnapshotRequest(snapshot=self.id, reference=reference, login=_login(login))
        return await call(self._api.archives.PushSnapshot, request)

    async def warm(self, count: int) -> None:
        """Keeps this many forks prepared, which makes `fork` and `reset` faster."""
        await call(self._api.snapshots.WarmSnapshot, snapshot_pb2.WarmSnapshotRequest(snapshot=self.id, count=count))

    async def delete(self) -> None:
        """Deletes the snapshot. Fails while it has forks."""
        await call(self._api.snapshots.DeleteSnapshot, snapshot_pb2.DeleteSnapshotRequest(snapshot=self.id))


class Vm(Source):
    """A virtual machine."""

    def screen(self, max_width: int = 0) -> Screen:
        """Returns the screen, keyboard and pointer. With `max_width`, pictures and points are scaled down alike."""
        return Screen(self._api, self.id, max_width)

    async def info(self) -> vm_pb2.Vm:
        """Returns the VM's current state and settings."""
        return await call(self._api.vms.GetVm, vm_pb2.GetVmRequest(vm=self.id))

    async def run(
        self, command: Command, *, stdin: str | bytes = b"", env: Mapping[str, str] | None = None, cwd: str = "",
        user: str = "", timeout: float | None = None, check: bool = True, service: str = "",
    ) -> Result:
        """Runs a command, as root by default. With `check`, raises CommandError unless it exits with 0.

        In a `service` of the VM's Compose project, the defaults are the service's user and directory.
        """
        argv = _argv(command)
        variables = [f"{name}={value}".encode() for name, value in (env or {}).items()]
        if service:
            step = (env or {}).get(STEP, command if isinstance(command, str) else " ".join(command))
            argv = [*_argv([SERVICES, "execute", service, user, cwd]), *variables, b"--", *argv]
            variables, user, cwd = [f"{STEP}={step:.1000}".encode()], "", ""

        start = guest_pb2.ExecStart(
            vm=self.id, argv=argv, env=variables, cwd=cwd.encode(), user=user, timeout_ms=_ms(timeout),
            input=bool(stdin),
        )
        result = await _streams.run(self._api, start, io.BytesIO(_bytes(stdin)))
        if check and result.exit_code != 0:
            raise CommandError(result)
        return result

    async def read(self, path: str) -> Output:
        """Returns the content of a file."""
        return (await self.run(["cat", "--", "./-" if path == "-" else path], env=NO_STEP)).stdout

    async def write(self, path: str, content: str | bytes) -> None:
        """Creates or overwrites a file, which keeps its owner, mode and links. A failed write leaves the old file."""
        await self.run(["sh", "-c", REPLACE_FILE, "sh", path], stdin=content, env={STEP: f"(upload) {path}"})

    async def wait_for_port(self, port: int, timeout: float = 60) -> None:
        """Waits until a program in the guest accepts connections."""
        await self._wait(vm_pb2.WAIT_FOR_PORT, port, timeout)

    async def _wait(self, until: vm_pb2.WaitFor, port: int, timeout: float) -> None:
        request = vm_pb2.WaitVmRequest(vm=self.id, until=until, port=port)
        await call(self._api.vms.WaitVm, request, timeout, retry_for=timeout)

    @asynccontextmanager
    async def forward(self, port: int) -> AsyncIterator[int]:
        """Yields a port on 127.0.0.1 that leads to a TCP port of the guest."""
        tasks: set[asyncio.Task[None]] = set()

        def ended(task: asyncio.Task[None]) -> None:
            tasks.remove(task)
            if not task.cancelled() and (error := task.exception()):
                logging.getLogger("forkypig").warning("a connection to %s:%d broke: %s", self.name, port, error)

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            start = guest_pb2.ForwardStart(vm=self.id, port=port)
            tasks.add(task := asyncio.create_task(_streams.forward(self._api, start, reader, writer)))
            task.add_done_callback(ended)

        server = await asyncio.start_server(accept, sock=_loopback.private_socket())
        try:
            yield server.sockets[0].getsockname()[1]
        finally:
            server.close()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def expose(self, port: int, public: bool = True) -> None:
        """Lets everybody reach a port through its web address, or requires a key again."""
        request = gateway_pb2.SetServingRequest(vm=self.id, hide=port)
        if public:
            request.expose = port
        await call(self._api.gateway.SetServing, request)

    async def set_egress(self, egress: Egress) -> None:
        """Changes what the guest may connect to, and ends the connections that are no longer allowed."""
        await call(self._api.egress.SetEgress, egress_pb2.SetEgressRequest(vm=self.id, policy=_egress.message(egress)))

    async def connections(self) -> list[egress_pb2.Connection]:
        """Returns the last connections that were allowed and refused, with the rule."""
        parts = await call(self._api.egress.ReadConnections, egress_pb2.ReadConnectionsRequest(vm=self.id))
        return [one for part in parts for one in part.connections]

    async def snapshot(self, name: str, *, ttl: float | None = None, message: str = "", wait: bool = True) -> Snapshot:
        """Captures the VM, which continues to run.

        Returns when the snapshot is on disk, or with `wait=False` as soon as it can be forked.
        """
        request = snapshot_pb2.CreateSnapshotRequest(
            vm=self.id, name=name, keep=_keep(ttl), message=message, no_wait=not wait
        )
        created = await call(self._api.snapshots.CreateSnapshot, request)
        return Snapshot(self._api, created.id, name, _is_created=True)

    async def reset(self, snapshot: Snapshot | str, *, boot_disk: bool = False) -> None:
        """Puts memory, processes and disk back to a snapshot. `boot_disk` takes only the disk, and boots it."""
        to = snapshot if isinstance(snapshot, str) else snapshot.id
        await call(self._api.vms.ResetVm, vm_pb2.ResetVmRequest(vm=self.id, snapshot=to, boot_disk=boot_disk))

    async def undo(
        self, steps: int | None = None, *, discard: bool = False, keep_running: bool = False,
    ) -> history_pb2.UndoResponse:
        """Takes back the last step, or several: files, processes and memory. The result's `warnings` say what stays.

        The present state is saved for `redo`. A VM that does not run needs `discard`, which leaves that out.
        Steps that ran at the same time can only be undone together. With `keep_running`, the commands that were running
        at the target continue from there instead, as a server should.
        """
        request = history_pb2.UndoRequest(vm=self.id, steps=steps, discard=discard, keep_running=keep_running)
        return await call(self._api.history.Undo, request)

    async def redo(self) -> history_pb2.UndoResponse:
        """Returns to the state that the last `undo` has left."""
        return await call(self._api.history.Undo, history_pb2.UndoRequest(vm=self.id, redo=True))

    async def resize(
        self, *, cpus: int = 0, memory_mib: int = 0, disk_mib: int = 0, rates: Rates | None = None,
    ) -> None:
        """Changes the stated values without a boot. `cpus` and `memory_mib` must be within the VM's maxima."""
        request = vm_pb2.ResizeVmRequest(
            vm=self.id, cpus=cpus, memory_bytes=memory_mib << 20, disk_bytes=disk_mib << 20,
            rates=_rates.message(rates),
        )
        if problem := (await call(self._api.vms.ResizeVm, request)).file_system_problem:
            raise Error(f"the disk has grown, but not its root file system: {problem}")

    async def suspend(self) -> None:
        """Saves the VM to disk, and frees its memory."""
        await call(self._api.vms.SuspendVm, vm_pb2.SuspendVmRequest(vm=self.id))

    async def resume(self, *, boot_disk: bool = False) -> None:
        """Continues a suspended VM. `boot_disk` boots its disk instead: its processes are lost."""
        request = vm_pb2.SetVmPowerRequest(vm=self.id, action=vm_pb2.POWER_ACTION_RESUME, boot_disk=boot_disk)
        await call(self._api.vms.SetVmPower, request)

    async def delete(self) -> None:
        """Deletes the VM with its disk. Its forks continue to run."""
        await call(self._api.vms.DeleteVm, vm_pb2.DeleteVmRequest(vm=self.id, force=True))


class Group(Object):
    """VMs that share a private network and are forked together."""

    async def members(self) -> list[Vm]:
        """Returns the members in the order in which they joined. A copy has the same order."""
        found = await call(self._api.vms.GetGroup, vm_pb2.GetGroupRequest(group=self.id))
        return [Vm(self._api, member.id, member.name) for member in found.members]

    async def fork(self, count: int = 1, *, name: str = "", ttl: float | None = None) -> list[Group]:
        """Copies all members at the same instant, with their connections to each other."""
        request = vm_pb2.ForkGroupRequest(group=self.id, count=count, name=name, keep=_keep(ttl))
        copies = (await call(self._api.vms.ForkGroup, request)).copies
        groups = [Group(self._api, copy.id, copy.name, _is_created=True) for copy in copies]
        await _all_or_none(groups, (Error(copy.error) for copy in copies if copy.error))
        await _warn(groups, fork_warnings([member for copy in copies for member in copy.members]))
        return groups

    async def delete(self) -> None:
        """Deletes all members."""
        await call(self._api.vms.DeleteGroup, vm_pb2.DeleteGroupRequest(group=self.id, force=True))


class Volume(Object):
    """A directory that outlives VMs. Paths begin at its root. None of the methods needs a VM."""

    async def info(self) -> volume_pb2.Volume:
        """Returns the volume's size and location, and the VMs that mount it."""
        return await call(self._api.volumes.GetVolume, volume_pb2.GetVolumeRequest(volume=self.id))

    async def resize(self, size_mib: int) -> None:
        """Changes the size limit, also while VMs use the volume."""
        request = volume_pb2.ResizeVolumeRequest(volume=self.id, limit_bytes=size_mib << 20)
        await call(self._api.volumes.ResizeVolume, request)

    async def read(self, path: str) -> Output:
        """Returns the content of a file."""
        content = io.BytesIO()
        await _volumes.read(self._api, volume_content_pb2.ReadFileRequest(volume=self.id, path=path), content)
        return Output(content.getvalue())

    async def write(
        self, path: str, content: str | bytes, *, owner: _volumes.Owner | None = None, mode: int | None = None,
    ) -> None:
        """Creates or replaces a file, and creates missing directories. Guests never see a part of the content.

        `owner` is a uid, or (uid, gid). By default, a replaced file keeps its owner and mode, and a new one is root's.
        """
        await _volumes.write(self._api, self.id, path, io.BytesIO(_bytes(content)), _volumes.permissions(owner, mode))

    async def download(self, path: str, file: str | Path) -> None:
        """Like `read`, into a local file of any size."""
        await _volumes.download(self._api, volume_content_pb2.ReadFileRequest(volume=self.id, path=path), Path(file))

    async def upload(
        self, file: str | Path, path: str, *, owner: _volumes.Owner | None = None, mode: int | None = None,
    ) -> None:
        """Like `write`, from a local file of any size."""
        with open(file, "rb") as content:
            await _volumes.write(self._api, self.id, path, content, _volumes.permissions(owner, mode))

    async def entries(self, path: str = "/", *, depth: int = 1) -> list[volume_content_pb2.VolumeEntry]:
        """Lists `depth` levels of a directory, sorted by path."""
        request = volume_content_pb2.ListFolderRequest(volume=self.id, path=path, depth=depth)
        parts = await call(self._api.volume_content.ListFolder, request)
        return sorted((entry for part in parts for entry in part.entries), key=lambda entry: entry.path)

    async def remove(self, path: str, *, recursive: bool = False) -> None:
        """Removes a file, a link or a directory. A directory with content needs `recursive`."""
        request = volume_content_pb2.RemovePathRequest(volume=self.id, path=path, recursive=recursive)
        await call(self._api.volume_content.RemovePath, request)

    async def delete(self, *, force: bool = False) -> None:
        """Deletes the volume with its files. Without `force`, fails while VMs mount it."""
        await call(self._api.volumes.DeleteVolume, volume_pb2.DeleteVolumeRequest(volume=self.id, force=force))


async def _all_or_none(copies: Sequence[Object], errors: Iterable[Error]) -> None:
    if error := next(iter(errors), None):
        await asyncio.gather(*(copy.__aexit__() for copy in copies))
        raise Error(f"a fork failed, so all were deleted: {error}", error.reason)


async def _warn(copies: Sequence[Object], problems: Iterable[str]) -> None:
    """If a filter turns the warning into an exception, the caller never gets the copies, so they are deleted."""
    try:
        for problem in problems:
            warnings.warn(problem, RuntimeWarning)
    except RuntimeWarning:
        await asyncio.gather(*(copy.__aexit__() for copy in copies))
        raise


def _ms(seconds: float | None) -> int:
    return math.ceil((seconds or 0) * 1000)


def _keep(ttl: float | None) -> lease_pb2.Keep | None:
    return None if ttl is None else lease_pb2.Keep(ttl_ms=_ms(ttl))


def _checkpoints(enabled: bool | None) -> vm_pb2.CheckpointPolicy | None:
    return None if enabled is None else vm_pb2.CheckpointPolicy(enabled=enabled)


def _mounts(volumes: Mounts | None) -> list[volume_pb2.VolumeMount]:
    mounts = []
    for path, volume in (volumes or {}).items():
        text = volume if isinstance(volume, str) else volume.id
        name = text.removesuffix(":ro")
        if not name:
            raise ValueError(f"the volume for {path} has no name")
        mounts.append(volume_pb2.VolumeMount(path=path, volume=name, read_only=name != text))
    return mounts


def _login(login: tuple[str, str] | None) -> template_pb2.RegistryLogin | None:
    return template_pb2.RegistryLogin(user=login[0], password=login[1]) if login else None


def _bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else value


def _argv(command: Command) -> list[bytes]:
    return [word.encode() for word in (["sh", "-c", command] if isinstance(command, str) else command)]
