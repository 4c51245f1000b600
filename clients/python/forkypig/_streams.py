"""The calls that stream in both directions: programs and forwarded connections."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, closing
from typing import Any

from ._api import Api, translated
from ._results import Error, Output, Result
from .v1.guest_pb2 import ExecRequest, ExecStart, ForwardRequest, ForwardStart

PIECE = 64 << 10
"""The largest data in one message, in bytes."""


@asynccontextmanager
async def _meanwhile(sending: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Sends while the block receives. If sending fails, the receiver gets the reason."""
    task = asyncio.create_task(sending)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


class _Over(Exception):
    """Leaves a stream at once. Otherwise grpclib insists that all requests were sent."""


async def run(api: Api, start: ExecStart, stdin: bytes) -> Result:
    """Runs a program. It may end without reading all of its input."""

    async def send() -> None:
        for offset in range(0, len(stdin), PIECE):
            await stream.send_message(ExecRequest(input=stdin[offset:offset + PIECE]))
        await stream.end()

    stdout, stderr = bytearray(), bytearray()
    try:
        with translated():
            async with api.guests.Exec.open() as stream:
                await stream.send_message(ExecRequest(start=start))
                async with _meanwhile(send()):
                    async for answer in stream:
                        stdout += answer.output
                        stderr += answer.errors
                        if answer.HasField("end"):
                            raise _Over
    except _Over:
        end = answer.end
        code = {"code": end.code, "signal": 128 + end.signal}.get(end.WhichOneof("how") or "")
        return Result(code, Output(stdout), Output(stderr), "timed out" if end.timed_out else end.not_started)
    raise Error("the agent ended while the program ran", "UNAVAILABLE")


async def forward(api: Api, start: ForwardStart, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Joins a local connection with a port in a guest, until both sides have closed it."""

    async def send() -> None:
        try:
            while data := await reader.read(PIECE):
                await stream.send_message(ForwardRequest(data=data))
            await stream.send_message(ForwardRequest(end=True))
        finally:
            await stream.end()

    with closing(writer), translated():
        async with api.guests.Forward.open() as stream:
            await stream.send_message(ForwardRequest(start=start))
            async with _meanwhile(send()):
                async for answer in stream:
                    if answer.end:
                        writer.write_eof()
                    else:
                        writer.write(answer.data)
                        await writer.drain()
