"""Has a node import container images."""

import sys
from collections.abc import Callable

from ._api import Api
from ._results import Error
from .v1 import archive_pb2

Progress = Callable[[str], object]
"""Gets each line about the progress of an import."""


def print_progress(line: str) -> None:
    print(line, file=sys.stderr)


def reference(image: str) -> str:
    """Returns what follows docker://."""
    if not image.startswith("docker://"):
        raise ValueError(f"{image!r} is not docker://NAME:TAG; import files with `fpagent image import`")
    return image.removeprefix("docker://")


async def pull(api: Api, progress: Progress | None, request: archive_pb2.PullImageRequest) -> str:
    name = ""
    async with api.archives.PullImage.open() as stream:
        await stream.send_message(request, end=True)
        async for answer in stream:
            if answer.HasField("image"):
                name = answer.image.name
            elif progress:
                # A line may quote the registry, which must not control the terminal.
                progress("".join(filter(str.isprintable, answer.progress)))
    if not name:
        raise Error("the agent has ended the import without a result", "UNAVAILABLE")
    return name
