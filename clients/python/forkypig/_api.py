"""The connection to a gateway."""

import asyncio
import os
import ssl
import time
import uuid
import weakref
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from typing import Any, Generic, TypeVar
from urllib.parse import urlsplit

from google.protobuf.message import Message
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from grpclib.client import Channel
from grpclib.config import Configuration
from grpclib.events import SendRequest, listen
from grpclib.exceptions import GRPCError, StreamTerminatedError

from . import _logins
from ._results import Error
from .v1 import (
    archive_grpc, egress_grpc, gateway_grpc, guest_grpc, history_grpc, lease_grpc, map_grpc, node_grpc, node_pb2,
    options_pb2, screen_grpc, snapshot_grpc, template_grpc, vm_grpc, volume_content_grpc, volume_grpc,
)

Answer = TypeVar("Answer")
Stub = TypeVar("Stub")

RETRY_SECONDS = 10
"""How long a call is repeated while the cluster elects a leader, or the gateway restarts."""
_DEFAULT_TIMEOUT = 60
"""The deadline that agents give a call without one."""


class _Channel(Channel):
    """Stays open when a child of os.fork() discards its copy, which shares the parent's socket and poll set."""

    def __init__(self, api: "Api", host: str, port: int, tls: ssl.SSLContext | None) -> None:
        self.api = weakref.proxy(api)
        self._pid = os.getpid()
        # With a smaller window, one stream that is not read would stop all others.
        super().__init__(host, port, ssl=tls, config=Configuration(http2_connection_window_size=1 << 30))

    def __del__(self) -> None:
        if self._pid == os.getpid():
            super().__del__()


class _Service(Generic[Stub]):
    """An attribute of `Api`: a generated client on the current connection."""

    def __init__(self, stub: Callable[[Channel], Stub]) -> None:
        self._stub = stub

    def __get__(self, api: "Api", _: object) -> Stub:
        return self._stub(api.channel)


class Api:
    """The generated clients of the services. Each event loop, and so each process, has a connection of its own."""

    vms = _Service(vm_grpc.VmServiceStub)
    guests = _Service(guest_grpc.GuestServiceStub)
    screens = _Service(screen_grpc.ScreenServiceStub)
    snapshots = _Service(snapshot_grpc.SnapshotServiceStub)
    archives = _Service(archive_grpc.ArchiveServiceStub)
    history = _Service(history_grpc.HistoryServiceStub)
    templates = _Service(template_grpc.TemplateServiceStub)
    leases = _Service(lease_grpc.LeaseServiceStub)
    maps = _Service(map_grpc.MapServiceStub)
    egress = _Service(egress_grpc.EgressServiceStub)
    gateway = _Service(gateway_grpc.GatewayServiceStub)
    nodes = _Service(node_grpc.NodeServiceStub)
    volumes = _Service(volume_grpc.VolumeServiceStub)
    volume_content = _Service(volume_content_grpc.VolumeContentServiceStub)

    def __init__(self, url: str, key: str) -> None:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            problem = f"{url!r} is not a gateway's address, such as http://127.0.0.1:7480"
            raise ValueError(f"{problem}: set FORKYPIG_URL, or run `fpagent login`")
        if not key:
            raise ValueError("there is no API key: set FORKYPIG_KEY to the output of `fpagent key create`")

        self._tls = None
        if parts.scheme == "https":
            self._tls = ssl.create_default_context()
            if authorities := _logins.saved(url).authorities:
                self._tls.load_verify_locations(cadata=authorities)
            self._tls.set_alpn_protocols(["h2"])
        self.url, self._key = url, key
        self._host, self._port = parts.hostname, parts.port or (443 if self._tls else 80)
        self._channels: dict[asyncio.AbstractEventLoop, Channel] = {}
        self._features: set[str] = set()

    def __reduce__(self) -> tuple[Callable[[str, str], "Api"], tuple[str, str]]:
        return _unpickled, (self.url, self._key)

    @property
    def key(self) -> str:
        if isinstance(self._key, _logins.MissingKey):
            problem = "this object was pickled without its API key: set FORKYPIG_KEY to that key before you unpickle it"
            raise ValueError(f"{problem}, or create it from Cluster(key=...), whose pickles contain the key")
        return self._key

    @property
    def channel(self) -> Channel:
        """The connection of the current event loop."""
        loop = asyncio.get_event_loop()
        if loop not in self._channels:
            authorize = partial(_authorize, self.key)
            for closed in [other for other in list(self._channels) if other.is_closed()]:
                self._channels.pop(closed, None)
            self._channels[loop] = _Channel(self, self._host, self._port, self._tls)
            listen(self._channels[loop], SendRequest, authorize)
        return self._channels[loop]

    async def check_features(self, request: object) -> None:
        """Keeps a request from agents that would ignore one of its fields. The .proto files say what a field needs."""
        for message in request if isinstance(request, list) else [request]:
            for field, feature in _needs(message):
                await self._require(field, feature)

    async def _require(self, field: str, feature: str) -> None:
        """Fails if an agent lacks the feature that a field needs."""
        if feature in self._features:
            return

        for node in (await call(self.nodes.ListNodes, node_pb2.ListNodesRequest())).nodes:
            if node.HasField("capacity") and feature not in node.capacity.features:
                raise Error(f"the option `{field}` needs a newer agent on {node.name}", "NOT_SUPPORTED")
        self._features.add(feature)


@lru_cache(maxsize=None, typed=True)
def _unpickled(url: str, key: str) -> Api:
    """All objects that a worker process receives share their connections."""
    return Api(url, key)


def _needs(message: Any) -> Iterator[tuple[str, str]]:
    """The name and the feature of each field that is set, and that needs one."""
    for field, value in message.ListFields():
        if feature := field.GetOptions().Extensions[options_pb2.needs]:
            yield field.name, feature
        if field.message_type and not field.message_type.GetOptions().map_entry:
            for inner in [value] if isinstance(value, Message) else value:
                yield from _needs(inner)


async def _authorize(key: str, event: SendRequest) -> None:
    event.metadata["authorization"] = f"Bearer {key}"


@contextmanager
def translated() -> Iterator[None]:
    """Turns the errors of gRPC and of the network into `Error`."""
    try:
        yield
    except GRPCError as error:
        may_pass = any(isinstance(detail, RetryInfo) for detail in error.details or ())
        for detail in error.details or ():
            if isinstance(detail, ErrorInfo):
                message = "; ".join(filter(None, [error.message, detail.metadata["hint"]]))
                is_shutdown = detail.reason == "PENDING" and detail.metadata["cause"] != "deadline"
                raise Error(message, detail.reason, may_pass or is_shutdown) from None
        raise Error(str(error.message), error.status.name) from None
    except (OSError, StreamTerminatedError) as error:
        raise Error(f"the connection to the gateway failed: {error}", "UNAVAILABLE") from error


async def call(
    method: Callable[..., Awaitable[Answer]], request: object, timeout: float | None = None, retry_for: float = 0,
) -> Answer:
    """Makes a call, and repeats it while the cluster is unavailable. Its request id makes a change happen only once.

    An interrupted call uses all of its `timeout`. One that fails from its start ends sooner, but not before
    `retry_for`. The request of a streaming call is a list of messages.
    """
    # Before the call has a stream: the check needs one, too, and a connection has only so many.
    if isinstance(channel := getattr(method, "channel", None), _Channel):
        await channel.api.check_features(request)
    if hasattr(request, "request_id"):
        request.request_id = uuid.uuid4().hex
    begun = time.monotonic()
    limit = _DEFAULT_TIMEOUT if timeout is None else timeout
    give_up = None
    while True:
        options = {} if timeout is None else {"timeout": begun + timeout - time.monotonic()}
        try:
            with translated():
                return await method(request, **options)
        except Error as error:
            elapsed = time.monotonic() - begun
            is_ending = error.reason == "PENDING" and error.may_pass
            if not is_ending and error.reason not in ("NO_QUORUM", "UNAVAILABLE"):
                raise

            was_working = give_up is None and elapsed > RETRY_SECONDS
            give_up = give_up or max(elapsed + RETRY_SECONDS, retry_for)
            if is_ending or was_working or isinstance(error.__cause__, StreamTerminatedError):
                give_up = max(give_up, limit)
            if elapsed > give_up or (timeout is not None and elapsed + 0.5 > timeout):
                raise
        await asyncio.sleep(0.25)
