"""What the adapters for Harbor and Inspect share: a project is warmed once, and each trial gets a fork of it."""

import asyncio
import base64
import json
import logging
import os
import re
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from . import _digests, _egress, _projects, _sandbox, aio
from ._api import call
from ._egress import Egress
from ._files import read_text
from ._projects import Compose, Inputs, Logins, Project
from ._results import BuildError, Error, fork_error, fork_warnings
from ._sandbox import Sandbox, cluster_faults
from .v1 import lease_pb2, snapshot_pb2, vm_pb2

T = TypeVar("T")

_KEPT_SECONDS = 7 * 24 * 3600
"""How long a warm snapshot stays after its last use, and a trial's final state after its end."""
_QUEUE_SECONDS = 300
_RETRY_SECONDS = 5
_MAX_IMAGES = 63
"""A snapshot has at most 64 tags."""

_log = logging.getLogger("forkypig")
_failed: dict[tuple[str, ...], BuildError] = {}
"""By the template and its tags. Otherwise each waiting trial would repeat the failing step."""
_rebuilt: set[str] = set()
_sandboxes: dict[str, dict[str, Sandbox]] = {}
"""By the id of the warm snapshot. All its forks have the same services, users and directories."""


class Trial:
    """One fork. It has a lease of its own, so it ends by itself if this process does."""

    def __init__(self, name: str, run: str) -> None:
        """The trials of one `run` share what the registries have said about their images."""
        self.name = name
        self._run = run
        self.sandboxes: dict[str, Sandbox] = {}
        """By the name of their service. A VM without Docker has one, with an empty name."""
        self._cluster = aio.Cluster()
        self._api = self._cluster.api
        self._lease = ""
        self._checkpoints = os.environ.get("FORKYPIG_CHECKPOINTS", "")
        if self._checkpoints not in ("", "failed", "all"):
            raise ValueError("FORKYPIG_CHECKPOINTS names the trials whose steps are kept: `failed` or `all`")
        self._renewal: asyncio.Task[None] | None = None
        self._vm: aio.Vm | None = None
        self._keeps_vm = False

    async def start(self, task: str, inputs: Inputs, *, egress: Egress | None, rebuild: bool = False) -> None:
        """Forks the warm snapshot of a project, which is built first if the owner lacks it."""
        try:
            with cluster_faults():
                await self._take_lease()
                snapshot = await self._warm(_valid_name(task), inputs, rebuild)
                self._vm = await _when_room(partial(self._fork, snapshot, egress))

                if snapshot not in _sandboxes:
                    has_services = isinstance(inputs.project, Compose)
                    _sandboxes[snapshot] = await _sandbox.find(self._api, self._vm.id, has_services)
                for service, sandbox in _sandboxes[snapshot].items():
                    self.sandboxes[service] = replace(sandbox, api=self._api, vm_id=self._vm.id)
                if self._checkpoints:
                    await self._vm.set_checkpoints()
        except BaseException:
            await self.end()
            raise

    async def set_egress(self, egress: Egress) -> None:
        assert self._vm, "the trial has not started"
        with cluster_faults():
            await self._vm.set_egress(egress)

    async def keep_steps(self, has_passed: Callable[[], bool]) -> str | None:
        """If the user has asked for this trial's checkpoints, lets its VM outlive `end`, and returns the VM's name."""
        if not (self._vm and self._checkpoints) or self._checkpoints == "failed" and has_passed():
            return None

        request = lease_pb2.SetKeepRequest(vm=self._vm.id, keep=lease_pb2.Keep(ttl_ms=_KEPT_SECONDS * 1000))
        try:
            await call(self._api.leases.SetKeep, request)
        except Error as error:
            _log.warning("cannot keep the steps of %s: %s", self.name, error)
            return None
        self._keeps_vm = True
        _log.warning("the steps of %s are kept for a week: fpagent log %s", self.name, self._vm.name)
        return self._vm.name

    async def end(self, *, keep: bool = False) -> str | None:
        """Deletes the fork. With `keep`, first takes a snapshot of it, and returns that one's name."""
        try:
            if not (keep and self._vm):
                return None
            name = f"{_valid_name(self.name)}-{uuid.uuid4().hex[:6]}"
            with cluster_faults():
                await self._vm.snapshot(name, ttl=_KEPT_SECONDS, message=f"The end of the trial {self.name}")
            _log.warning("the end of %s is kept for a week: fpagent fork @%s", self.name, name)
            return name
        finally:
            await self._suspend_if_kept()
            await self._end_lease()

    async def _suspend_if_kept(self) -> None:
        try:
            if self._vm and self._keeps_vm:
                await self._vm.suspend()
        except Error as error:
            _log.warning("cannot suspend the VM of %s: %s", self.name, error)

    async def _take_lease(self) -> None:
        seconds = float(os.environ.get("FORKYPIG_LEASE_SECONDS") or 120)
        request = lease_pb2.CreateLeaseRequest(ttl_ms=int(seconds * 1000))
        self._lease = (await call(self._api.leases.CreateLease, request)).id
        self._renewal = asyncio.create_task(self._renew(seconds / 5))

    async def _renew(self, interval: float) -> None:
        request = lease_pb2.RenewLeaseRequest(lease=self._lease)
        while True:
            await asyncio.sleep(interval)
            try:
                await call(partial(self._api.leases.RenewLease, timeout=interval), request)
            except Error as error:
                _log.warning("cannot renew the lease of %s: %s", self.name, error)
                if error.reason == "NOT_FOUND":
                    return

    async def _end_lease(self) -> None:
        if not self._renewal:
            return await self._cluster.close()
        self._renewal.cancel()
        self._renewal = self._vm = None

        # The lease also ends without this, so a failure must not cost the trial its result.
        with suppress(Error):
            await call(self._api.leases.EndLease, lease_pb2.EndLeaseRequest(lease=self._lease))
        await self._cluster.close()

    async def _warm(self, template: str, inputs: Inputs, rebuild: bool) -> str:
        """Returns the id of the warm snapshot. A lock lets one trial of all processes build it.

        The snapshot has the digest of the inputs as a tag, and a further tag for each image. A snapshot whose image was
        replaced keeps only that image's tag, and expires a week after its last use.
        """
        digest = (await asyncio.to_thread(inputs.digest))[:24]
        reference = f"{template}:{digest}"
        images = (await asyncio.to_thread(inputs.tagged_images))[:_MAX_IMAGES]
        logins = _logins()
        has_lock = False
        while True:
            tags = _tags(digest, await _digests.fingerprints(self._api, self._run, images, logins, refresh=False))
            # Another run may have built a newer image than this one knows of, so a build needs a fresh answer.
            if has_lock and (template, *tags) not in _failed and not await self._find(template, tags):
                tags = _tags(digest, await _digests.fingerprints(self._api, self._run, images, logins, refresh=True))

            must_rebuild = rebuild and reference not in _rebuilt
            if failure := _failed.get((template, *tags)):
                raise BuildError(str(failure))
            if not must_rebuild and (snapshot := await self._find(template, tags)):
                break
            if has_lock:
                snapshot = await self._build(template, tags, inputs.project, must_rebuild)
                break
            has_lock = await self._lock(f"warm-{digest}")

        keep = lease_pb2.Keep(ttl_ms=_KEPT_SECONDS * 1000)
        await call(self._api.leases.SetKeep, lease_pb2.SetKeepRequest(snapshot=snapshot, keep=keep))
        if has_lock:
            await self._lock("")
        return snapshot

    async def _find(self, template: str, tags: list[str]) -> str | None:
        """Returns the usable snapshot that has all of `tags`."""
        reference, *others = (f"{template}:{tag}" for tag in tags)
        try:
            found = await call(self._api.snapshots.GetSnapshot, snapshot_pb2.GetSnapshotRequest(snapshot=reference))
        except Error as error:
            if error.reason == "NOT_FOUND":
                return None
            raise
        # For example, a new QEMU may not load it.
        is_usable = found.loadable_from_store or set(found.nodes) - set(found.unsuitable_nodes)
        return found.id if is_usable and set(others) <= set(found.tags) else None

    async def _lock(self, name: str) -> bool:
        """Waits a while for a lock. An empty name releases it."""
        try:
            await call(self._api.leases.SetLock, lease_pb2.SetLockRequest(lease=self._lease, lock=name, wait=True))
        except Error as error:
            if error.reason == "NAME_TAKEN":
                return False
            raise
        return True

    async def _build(self, template: str, tags: list[str], project: Project, skip_cache: bool) -> str:
        _log.info("building %s; `fpagent template builds` shows it", template)
        build = partial(
            _projects.build, self._api, project, template, tags=tags, logins=_logins(), lease=self._lease,
            skip_cache=skip_cache, progress=_log.debug,
        )
        try:
            snapshot = await _when_room(build)
        except BuildError as error:
            _failed[(template, *tags)] = error
            raise
        if skip_cache:
            _rebuilt.add(f"{template}:{tags[0]}")
        return snapshot

    async def _fork(self, snapshot: str, egress: Egress | None) -> aio.Vm:
        request = vm_pb2.ForkRequest(
            source=f"@{snapshot}", count=1, spread=True, keep=lease_pb2.Keep(lease=self._lease),
            egress=_egress.message(egress), labels={"trial": _valid_name(self.name)}, queue_ms=_QUEUE_SECONDS * 1000,
        )
        [child] = (await call(partial(self._api.vms.Fork, timeout=3600), request)).children
        if child.error:
            raise Error(f"the fork has failed: {child.error}", fork_error(child).reason)
        for warning in fork_warnings([child]):
            _log.warning("%s: %s", self.name, warning)
        return aio.Vm(self._api, child.id, child.name)


async def _when_room(work: Callable[[], Awaitable[T]]) -> T:
    """Repeats `work` while the cluster or the owner's quota is full."""
    has_warned = False
    while True:
        try:
            return await work()
        except Error as error:
            if not (error.reason == "OVER_QUOTA" or error.reason == "NO_CAPACITY" and error.may_pass):
                raise
            if not has_warned:
                _log.warning("waiting for capacity: %s", error)
            has_warned = True
        await asyncio.sleep(_RETRY_SECONDS)


def _tags(digest: str, fingerprints: list[str]) -> list[str]:
    return [digest, *(f"{digest}-{fingerprint}" for fingerprint in fingerprints)]


def _valid_name(name: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", name.lower())[:48].strip("-") or "task"


def _logins() -> Logins:
    """Reads the file that `docker login` has written, if the user has named it."""
    if not (path := os.environ.get("FORKYPIG_DOCKER_CONFIG")):
        return {}

    logins = {}
    for address, entry in json.loads(read_text(Path(path))).get("auths", {}).items():
        if not entry.get("auth"):
            raise ValueError(f"{path} has no password for {address}; write it with `docker --config DIR login`")
        host = address.split("://")[-1].split("/")[0].removeprefix("index.")
        user, _, password = base64.b64decode(entry["auth"]).decode().partition(":")
        logins[host] = (user, password)
    return logins
