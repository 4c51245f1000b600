"""Reads texts, and writes files wholly or not at all, in guests and on this computer."""

import asyncio
import os
import secrets
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.resources import files
from pathlib import Path
from typing import BinaryIO

from ._results import BuildError

REPLACE_FILE = files("forkypig.v1").joinpath("replace-file.sh").read_text()
"""A script for guests that writes its input to the file `$1`."""


def read_text(file: Path) -> str:
    """Reads a text as editors save it."""
    content = file.read_bytes()
    is_utf16 = content.startswith((b"\xff\xfe", b"\xfe\xff"))
    try:
        return content.decode("utf-16" if is_utf16 else "utf-8-sig").replace("\r\n", "\n")
    except UnicodeDecodeError as error:
        raise BuildError(f"{file} is not UTF-8: {error}") from None


@contextmanager
def replacing(path: Path, mode: int = 0o666) -> Iterator[BinaryIO]:
    """Yields a file that replaces `path`, or the target of that link, if the block succeeds.

    It has the owner and mode of the old file, or else `mode` without the umask. A device or a pipe is opened itself.
    """
    old = path.stat() if path.exists() else None
    if old and not stat.S_ISREG(old.st_mode):
        with path.open("wb") as file:
            yield file
        return

    path = path.resolve()
    partial = path.with_name(f".fpagent-partial{secrets.token_hex(6)}")
    try:
        with open(partial, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            if old:
                # Only root may give a file away, and Windows has no owners.
                with suppress(PermissionError, AttributeError):
                    os.fchown(file.fileno(), old.st_uid, old.st_gid)
                partial.chmod(stat.S_IMODE(old.st_mode))
            yield file
        os.replace(partial, path)
    finally:
        partial.unlink(missing_ok=True)


async def flush(file: BinaryIO) -> None:
    """Puts a regular file on its disk."""
    file.flush()
    if stat.S_ISREG(os.fstat(file.fileno()).st_mode):
        await asyncio.to_thread(os.fsync, file.fileno())
