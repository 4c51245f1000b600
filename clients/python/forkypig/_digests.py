"""Has a node ask which images the tags in registries stand for, once for each run of an evaluation."""

import asyncio
import hashlib
import logging
from collections import defaultdict
from collections.abc import Sequence

from ._api import Api, call
from ._projects import Logins
from ._results import Error
from .v1 import archive_pb2, template_pb2

_locks: defaultdict[tuple[str, str], asyncio.Lock] = defaultdict(asyncio.Lock)
_answers: dict[tuple[str, str], str | None] = {}
"""By the run and the image. None if the registry has not told."""


async def fingerprints(api: Api, run: str, images: Sequence[str], logins: Logins, *, refresh: bool) -> list[str]:
    """Returns a hash of the name and the digest of each image that could be checked."""
    digests = await asyncio.gather(*(_digest(api, run, image, logins, refresh) for image in images))
    known = (f"{image}@{digest}" for image, digest in zip(images, digests) if digest)
    return [hashlib.sha256(one.encode()).hexdigest()[:16] for one in known]


async def _digest(api: Api, run: str, image: str, logins: Logins, refresh: bool) -> str | None:
    key = (run, image)
    async with _locks[key]:
        if key not in _answers or refresh and _answers[key]:
            _answers[key] = await _ask(api, image, logins) or _answers.get(key)
        return _answers[key]


async def _ask(api: Api, image: str, logins: Logins) -> str | None:
    request = archive_pb2.ResolveTagRequest(reference=image)
    host, slash, _ = image.partition("/")
    has_host = slash and ("." in host or ":" in host or host == "localhost")
    if login := logins.get(host.removeprefix("index.") if has_host else "docker.io"):
        request.login.CopyFrom(template_pb2.RegistryLogin(user=login[0], password=login[1]))

    try:
        return (await call(api.archives.ResolveTag, request)).digest
    except Error as error:
        logging.getLogger("forkypig").warning(
            "cannot check whether %s has changed, so a task that is already built stays as it is: %s", image, error)
        return None
