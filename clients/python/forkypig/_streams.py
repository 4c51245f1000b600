"""The calls that stream in both directions: programs and forwarded connections."""

import asyncio
import socket
import struct
import sys
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, closing, suppress
from typing import IO, Any

from ._api import Api, translated
from ._results import Error, Output, Result
from .v1.guest_pb2 import ExecRequest, ExecStart, ForwardRequest, ForwardStart

PIECE = 64 << 10
"""The largest data in one message, in bytes."""
TIMED_OUT = "timed out"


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


async def run(
    api: Api, start: ExecStart, stdin: IO[bytes], *, stdout: IO[bytes] | None = None, max_output: int = sys.maxsize,
) -> Result:
    """Runs a program. It may end without reading all of its input. The result has the end of each longer output."""

    async def send() -> None:
        while piece := stdin.read(PIECE):
            await stream.send_message(ExecRequest(input=piece))
        await stream.end()

    output, errors = bytearray(), bytearray()
    truncated = False
    try:
        with translated():
            async with api.guests.Exec.open() as stream:
                await stream.send_message(ExecRequest(start=start))
                async with _meanwhile(send()):
                    async for answer in stream:
                        if stdout:
                            stdout.write(answer.output)
                        else:
                            truncated |= _append(output, answer.output, max_output)
                        truncated |= _append(errors, answer.errors, max_output)
                        if answer.HasField("end"):
                            raise _Over
    except _Over:
        end = answer.end
        code = {"code": end.code, "signal": 128 + end.signal}.get(end.WhichOneof("how") or "")
        error = TIMED_OUT if end.timed_out else end.not_started
        return Result(code, Output(output), Output(errors), error, truncated, tuple(end.refused))
    raise Error("the agent ended while the program ran", "UNAVAILABLE")


def _append(kept: bytearray, piece: bytes, limit: int) -> bool:
    """Returns whether the beginning had to be dropped."""
    kept += piece
    excess = max(len(kept) - limit, 0)
    del kept[:excess]
    return excess > 0


async def forward(api: Api, start: ForwardStart, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Joins a local connection with a port in a guest, until both sides have closed it."""

    async def send() -> None:
        try:
            while data := await reader.read(PIECE):
                await stream.send_message(ForwardRequest(data=data))
            await stream.send_message(ForwardRequest(end=True))
        finally:
            await stream.end()

    # Until the guest has ended its data, a close resets the connection. Otherwise a part would look complete.
    _set_reset(writer, True)
    with closing(writer), translated():
        async with api.guests.Forward.open() as stream:
            await stream.send_message(ForwardRequest(start=start))
            async with _meanwhile(send()):
                async for answer in stream:
                    if answer.end:
                        _set_reset(writer, False)
                        writer.write_eof()
                    else:
                        writer.write(answer.data)
                        await writer.drain()


def _set_reset(writer: asyncio.StreamWriter, is_reset: bool) -> None:
    # The local program may have left already.
    with suppress(OSError):
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_reset, 0))
