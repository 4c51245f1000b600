"""The connection to a gateway."""

import asyncio
import ssl
import time
import uuid
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar
from urllib.parse import urlsplit

from google.rpc.error_details_pb2 import ErrorInfo
from grpclib.client import Channel
from grpclib.config import Configuration
from grpclib.events import SendRequest, listen
from grpclib.exceptions import GRPCError, StreamTerminatedError

from ._results import Error
from .v1 import (
    archive_grpc, egress_grpc, gateway_grpc, guest_grpc, history_grpc, map_grpc, node_grpc, node_pb2, snapshot_grpc,
    vm_grpc, volume_content_grpc, volume_grpc,
)

Request = TypeVar("Request")
Answer = TypeVar("Answer")

RETRY_SECONDS = 10
"""How long a call is repeated while the cluster elects a leader, or the gateway restarts."""


class Api:
    """The generated clients of the services, on one connection."""

    def __init__(self, url: str, key: str) -> None:
        parts, tls = urlsplit(url), None
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError(f"{url!r} is not a gateway's address, such as http://127.0.0.1:7480: set FORKYPIG_URL")
        if not key:
            raise ValueError("there is no API key: set FORKYPIG_KEY to the output of `fpagent key create`")
        if parts.scheme == "https":
            tls = ssl.create_default_context()
            tls.set_alpn_protocols(["h2"])
        # With a smaller window, one stream that is not read would stop all others.
        config = Configuration(http2_connection_window_size=1 << 30)
        self.channel = Channel(parts.hostname, parts.port or (443 if tls else 80), ssl=tls, config=config)

        async def authorize(event: SendRequest) -> None:
            event.metadata["authorization"] = f"Bearer {key}"

        listen(self.channel, SendRequest, authorize)
        self.vms = vm_grpc.VmServiceStub(self.channel)
        self.guests = guest_grpc.GuestServiceStub(self.channel)
        self.snapshots = snapshot_grpc.SnapshotServiceStub(self.channel)
        self.archives = archive_grpc.ArchiveServiceStub(self.channel)
        self.history = history_grpc.HistoryServiceStub(self.channel)
        self.maps = map_grpc.MapServiceStub(self.channel)
        self.egress = egress_grpc.EgressServiceStub(self.channel)
        self.gateway = gateway_grpc.GatewayServiceStub(self.channel)
        self.nodes = node_grpc.NodeServiceStub(self.channel)
        self.volumes = volume_grpc.VolumeServiceStub(self.channel)
        self.volume_content = volume_content_grpc.VolumeContentServiceStub(self.channel)
        self._features: set[str] = set()

    async def require_volumes_and_sizes(self) -> None:
        """Fails if an agent is older than volumes, sizes and rate limits. It would ignore them in a request."""
        await self.require("volumes", "volumes, sizes and rate limits need")

    async def require(self, feature: str, subject: str) -> None:
        """Fails if an agent lacks a feature. `subject` begins the error's sentence."""
        if feature in self._features:
            return

        for node in (await call(self.nodes.ListNodes, node_pb2.ListNodesRequest())).nodes:
            if node.HasField("capacity") and feature not in node.capacity.features:
                raise Error(f"{subject} a newer agent on {node.name}", "NOT_SUPPORTED")
        self._features.add(feature)


@contextmanager
def translated() -> Iterator[None]:
    """Turns the errors of gRPC and of the network into `Error`."""
    try:
        yield
    except GRPCError as error:
        for detail in error.details or ():
            if isinstance(detail, ErrorInfo):
                raise Error(f"{error.message}; {detail.metadata['hint']}", detail.reason) from None
        raise Error(str(error.message), error.status.name) from None
    except (OSError, StreamTerminatedError) as error:
        raise Error(f"the connection to the gateway failed: {error}", "UNAVAILABLE") from error


async def call(method: Callable[[Request], Awaitable[Answer]], request: Request) -> Answer:
    """Makes a call, and repeats it while the cluster is unavailable. Its request id makes a change happen only once."""
    if hasattr(request, "request_id"):
        request.request_id = uuid.uuid4().hex
    give_up = None
    while True:
        try:
            with translated():
                return await method(request)
        except Error as error:
            give_up = give_up or time.monotonic() + RETRY_SECONDS
            if error.reason not in ("NO_QUORUM", "UNAVAILABLE") or time.monotonic() > give_up:
                raise
        await asyncio.sleep(0.25)
