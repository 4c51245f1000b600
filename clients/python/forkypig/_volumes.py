"""Streams files to and from volumes."""

import asyncio
from pathlib import Path
from typing import BinaryIO

from ._api import Api, translated
from ._files import flush, replacing
from .v1.volume_content_pb2 import FilePermissions, ReadFileRequest, WriteFileRequest

CHUNK = 1 << 20

Owner = int | tuple[int, int]
"""The numbers of a user and a group in guests. One number is both."""


def permissions(owner: Owner | None, mode: int | None = None) -> FilePermissions:
    uid, gid = owner if isinstance(owner, tuple) else (owner, owner)
    return FilePermissions(uid=uid, gid=gid, mode=mode)


async def read(api: Api, request: ReadFileRequest, file: BinaryIO) -> None:
    with translated():
        async with api.volume_content.ReadFile.open() as stream:
            await stream.send_message(request, end=True)
            async for part in stream:
                await asyncio.to_thread(file.write, part.chunk)


async def download(api: Api, request: ReadFileRequest, path: Path) -> None:
    """The file gets its name only when it is complete."""
    with replacing(path) as file:
        await read(api, request, file)
        await flush(file)


async def write(api: Api, volume: str, path: str, file: BinaryIO, permissions: FilePermissions) -> None:
    first = WriteFileRequest(volume=volume, path=path, permissions=permissions, replace=True, parents=True)
    with translated():
        async with api.volume_content.WriteFile.open() as stream:
            # After a refusal, leaving the block raises its reason.
            await stream.send_message(first)
            while chunk := await asyncio.to_thread(file.read, CHUNK):
                await stream.send_message(WriteFileRequest(chunk=chunk))

            await stream.send_message(WriteFileRequest(complete=True), end=True)
            await stream.recv_message()
