"""Has a node build a Dockerfile or a Compose project into a warm snapshot."""

import asyncio
import hashlib
import io
import json
import math
import os
import stat
import tarfile
import tempfile
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import IO

from ._api import Api, call
from ._images import Progress
from ._results import BuildError, Error
from .v1 import template_pb2

Logins = Mapping[str, tuple[str, str]]
"""A user and a password for each registry's HOST[:PORT]. Docker Hub is docker.io."""

_CHUNK = 256 << 10
_POLL_SECONDS = 0.3
_LAST_LINES = 40


@dataclass(frozen=True)
class _Project:
    folder: str | Path | None
    """The files of the project, if it has any."""
    _: KW_ONLY
    variables: Mapping[str, str] = field(default_factory=dict)
    ready: str = ""
    """A shell command that is repeated until it succeeds, before the snapshot is taken."""
    ready_timeout: float = 600
    cpus: int = 2
    memory_mib: int = 2048
    disk_mib: int = 0
    """Free space on the disk, and at least 10 GiB."""
    exclude: Sequence[str] = (".git", ".venv", "__pycache__")
    """Patterns for files and folders that stay on this computer, as in `Path.match`."""


@dataclass(frozen=True, kw_only=True)
class Dockerfile(_Project):
    """A Dockerfile that runs directly in a VM. `variables` are for its entry point and all commands."""

    text: str = ""
    """The Dockerfile, by default the folder's."""
    arguments: Mapping[str, str] = field(default_factory=dict)
    idle_command: Sequence[str] = ()
    """Arguments for the entry point in place of CMD. Without an entry point, nothing is started then."""


@dataclass(frozen=True, kw_only=True)
class Compose(_Project):
    """A Compose project that runs in a VM with Docker. `variables` are for its files."""

    files: Sequence[str] = ()
    """Paths in the folder. By default, Compose finds its files."""
    profiles: Sequence[str] = ()
    added_files: Mapping[str, str] = field(default_factory=dict)
    """Texts that the folder's copy gets as further files, by their paths."""


Project = Dockerfile | Compose


def read_text(file: Path) -> str:
    """Reads a text as editors save it."""
    content = file.read_bytes()
    is_utf16 = content.startswith((b"\xff\xfe", b"\xfe\xff"))
    try:
        return content.decode("utf-16" if is_utf16 else "utf-8-sig").replace("\r\n", "\n")
    except UnicodeDecodeError as error:
        raise BuildError(f"{file} is not UTF-8: {error}") from None


def digest(project: Project) -> str:
    """Returns a hash of all that a build depends on, except the images behind tags. Reads all files."""
    settings = asdict(project) | {"folder": _folder_name(project), "ready_timeout": None}
    return hashlib.sha256(json.dumps([settings, _digest_of_files(project)], sort_keys=True).encode()).hexdigest()


async def build(
    api: Api, project: Project, template: str, *, tag: str = "", logins: Logins | None = None, lease: str = "",
    skip_cache: bool = False, progress: Progress | None = None,
) -> str:
    """Returns the id of the snapshot. The build ends with the call, and at the latest with `lease`."""
    await api.require("projects", "the build of a project needs")
    recipe = await asyncio.to_thread(_recipe, project, logins or {})
    recipe.lease = lease

    request = template_pb2.CreateBuildRequest(
        template=template, tags=[tag] if tag else [], cpus=project.cpus, memory_bytes=project.memory_mib << 20,
        free_bytes=project.disk_mib << 20,
    )
    created = await call(api.templates.CreateBuild, request)
    try:
        await _upload(api, project, template_pb2.UploadArchiveRequest(build=created.id, archive=recipe.archive))
        start = template_pb2.StartBuildRequest(
            build=created.id, project=recipe, ready_command=project.ready, skip_cache=skip_cache,
        )
        await call(api.templates.StartBuild, start)
        return await _follow(api, created.id, progress)
    except BaseException:
        # A build that has ended refuses this.
        with suppress(Error):
            await call(api.templates.CancelBuild, template_pb2.CancelBuildRequest(build=created.id))
        raise


def _folder_name(project: Project) -> str:
    return Path(project.folder).resolve().name if project.folder else ""


def _recipe(project: Project, logins: Logins) -> template_pb2.BuildProject:
    recipe = template_pb2.BuildProject(
        archive=_digest_of_files(project), variables=project.variables,
        ready_timeout_ms=math.ceil(project.ready_timeout * 1000),
        logins={host: template_pb2.RegistryLogin(user=login[0], password=login[1]) for host, login in logins.items()},
    )
    if isinstance(project, Compose):
        recipe.compose.CopyFrom(template_pb2.ComposeProject(
            folder_name=_folder_name(project), files=project.files, profiles=project.profiles,
        ))
    else:
        text = project.text or read_text(Path(project.folder or ".", "Dockerfile"))
        recipe.dockerfile.CopyFrom(template_pb2.DockerfileProject(
            text=text, arguments=project.arguments, idle_command=project.idle_command,
        ))
    return recipe


def _entries(project: Project) -> Iterator[tuple[Path, str]]:
    """Yields each file, folder and link with its path in the archive, sorted."""

    def below(folder: Path, start: str) -> Iterator[tuple[Path, str]]:
        for path in sorted(folder.iterdir()):
            name = start + path.name
            if any(Path(name).match(pattern) for pattern in project.exclude):
                continue
            kind = stat.S_IFMT(path.lstat().st_mode)
            if kind in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK):
                yield path, name
            if kind == stat.S_IFDIR:
                yield from below(path, name + "/")

    return below(Path(project.folder), "") if project.folder else iter(())


def _added_files(project: Project) -> Mapping[str, str]:
    return project.added_files if isinstance(project, Compose) else {}


def _digest_of_files(project: Project) -> str:
    whole = hashlib.sha256(json.dumps(dict(_added_files(project)), sort_keys=True).encode())
    for path, name in _entries(project):
        content = ""
        if path.is_symlink():
            content = os.readlink(path)
        elif path.is_file():
            with path.open("rb") as file:
                content = hashlib.file_digest(file, "sha256").hexdigest()
        whole.update(json.dumps([name, path.lstat().st_mode, content]).encode())
    return whole.hexdigest()


def _pack(project: Project, file: IO[bytes]) -> None:
    with tarfile.open(fileobj=file, mode="w") as archive:
        for path, name in _entries(project):
            archive.add(path, name, recursive=False)
        for name, text in _added_files(project).items():
            entry = tarfile.TarInfo(name)
            entry.size = len(text.encode())
            archive.addfile(entry, io.BytesIO(text.encode()))


async def _upload(api: Api, project: Project, first: template_pb2.UploadArchiveRequest) -> None:
    if (await call(api.templates.UploadArchive, [first])).present:
        return
    with tempfile.TemporaryFile() as file:
        await asyncio.to_thread(_pack, project, file)
        await call(partial(_send, api, file), first)


async def _send(api: Api, file: IO[bytes], first: template_pb2.UploadArchiveRequest) -> None:
    file.seek(0)
    async with api.templates.UploadArchive.open() as stream:
        await stream.send_message(first)
        while chunk := file.read(_CHUNK):
            await stream.send_message(template_pb2.UploadArchiveRequest(chunk=chunk))
        await stream.send_message(template_pb2.UploadArchiveRequest(complete=True), end=True)
        await stream.recv_message()


async def _follow(api: Api, build_id: str, progress: Progress | None) -> str:
    request = template_pb2.ReadBuildRequest(build=build_id)
    last_lines: deque[str] = deque(maxlen=_LAST_LINES)
    while True:
        answer = await call(api.templates.ReadBuild, request)
        request.offset += len(answer.lines)
        for line in answer.lines:
            # A guest must not control the terminal.
            last_lines.append("".join(filter(str.isprintable, line.text)))
            if progress:
                progress(last_lines[-1])

        if not answer.lines:
            if answer.build.state != template_pb2.BUILD_STATE_RUNNING:
                return _result(answer.build, last_lines)
            await asyncio.sleep(_POLL_SECONDS)


def _result(build: template_pb2.Build, last_lines: Sequence[str]) -> str:
    if build.state == template_pb2.BUILD_STATE_READY:
        return build.snapshot

    problem = f"the build of {build.template} has failed: {build.error or 'it was cancelled'}"
    if build.failed_step == "project":
        raise BuildError("\n".join([f"the end of `fpagent template logs {build.id}`:", *last_lines, problem]))
    if build.failed_step == "room":
        raise Error(problem, "NO_CAPACITY", may_pass=True)
    raise Error(problem)
