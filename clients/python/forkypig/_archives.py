"""Streams exported snapshots to and from files."""

import asyncio
import logging
from collections.abc import Iterable
from pathlib import Path

from ._api import Api, translated
from ._files import flush, replacing
from ._results import Error
from .v1 import archive_pb2

CHUNK = 1 << 20


def _warn(warnings: Iterable[str]) -> None:
    for warning in warnings:
        logging.getLogger("forkypig").warning("%s", warning)


async def export(api: Api, request: archive_pb2.ExportSnapshotRequest, path: Path) -> None:
    """The file gets its name only when it is complete."""
    with replacing(path, 0o600) as file:
        with translated():
            async with api.archives.ExportSnapshot.open() as stream:
                await stream.send_message(request, end=True)
                async for part in stream:
                    _warn(part.warnings)
                    await asyncio.to_thread(file.write, part.chunk)
        await flush(file)


async def import_(api: Api, first: archive_pb2.ImportSnapshotRequest, path: Path) -> archive_pb2.ImportSnapshotResponse:
    with path.open("rb") as file, translated():
        async with api.archives.ImportSnapshot.open() as stream:
            # After a refusal, leaving the block raises its reason.
            await stream.send_message(first)
            chunk = await asyncio.to_thread(file.read, CHUNK)
            while following := await asyncio.to_thread(file.read, CHUNK):
                await stream.send_message(archive_pb2.ImportSnapshotRequest(chunk=chunk))
                chunk = following
            await stream.send_message(archive_pb2.ImportSnapshotRequest(chunk=chunk), end=True)
            results = [answer async for answer in stream if answer.HasField("snapshot") or answer.HasField("image")]
    if not results:
        raise Error("the agent has ended the import without a result", "UNAVAILABLE")
    _warn(results[0].image.warnings)
    return results[0]
