"""Applies the changes of a fork: to a VM through the API, and to this computer through `fpagent`."""

import asyncio
import os
from contextlib import suppress
from typing import Literal

from google.protobuf import json_format

from . import _program
from ._api import Api, call
from ._results import ConflictError, Error
from .v1 import history_pb2

OnConflict = Literal["stop", "markers", "ours", "theirs"]

POLICIES = {
    "stop": history_pb2.ON_CONFLICT_UNSPECIFIED, "markers": history_pb2.ON_CONFLICT_MARKERS,
    "ours": history_pb2.ON_CONFLICT_TARGET, "theirs": history_pb2.ON_CONFLICT_SOURCE,
}


async def into_vm(api: Api, request: history_pb2.ApplyRequest) -> history_pb2.ApplyResponse:
    whole = history_pb2.ApplyResponse()
    for part in await call(api.history.Apply, request):
        whole.MergeFrom(part)
    return whole


async def into_directory(api: Api, request: history_pb2.ApplyRequest, directory: str) -> history_pb2.ApplyResponse:
    """The names and contents are hostile input, so there is one implementation that writes them."""
    changes, options = request.changes, request.options
    switches = {
        "--step": changes.step, f"--since={changes.since}": bool(changes.since), "--dry-run": options.dry_run,
        "--include-ignored": options.include_ignored, "--again": options.again,
        **{f"--{name}": options.on_conflict == policy for name, policy in POLICIES.items() if name != "stop"},
    }
    program = _program.find()
    try:
        process = await asyncio.create_subprocess_exec(
            program, "apply", "-o", "json", f"--gateway={api.url}",
            *(switch for switch, is_set in switches.items() if is_set),
            "--", f"{changes.source}:{changes.path}", os.path.join(os.getcwd(), directory),
            env={**os.environ, "FORKYPIG_KEY": api.key},
            stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        )
    except OSError as error:
        raise Error(f"cannot run {program}: {error.strerror}") from None

    try:
        output, errors = await process.communicate()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
    if not output:
        raise Error(errors.decode(errors="replace").strip().removeprefix("fpagent: ") or "fpagent was ended")
    return json_format.Parse(output, history_pb2.ApplyResponse(), ignore_unknown_fields=True)


def checked(result: history_pb2.ApplyResponse) -> history_pb2.ApplyResponse:
    if result.conflicts:
        raise ConflictError(result)
    return result
