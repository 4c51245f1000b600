"""Forks a VM with plain gRPC over mutual TLS, without the HTTP gateway. Usage: grpc_fork.py VM

`forkypig.v1` is only what protoc generates from proto/proto, so the steps are the same in any language.
FPAGENT_NODES has addresses such as https://10.0.0.1:7400, and FPAGENT_CERTS names a folder of `fpagent cert create`.
"""

import asyncio
import os
import ssl
import sys
import uuid
from pathlib import Path
from urllib.parse import urlsplit

from grpclib.client import Channel
from grpclib.config import Configuration

from forkypig.v1.lease_pb2 import Keep
from forkypig.v1.vm_grpc import VmServiceStub
from forkypig.v1.vm_pb2 import ForkRequest


def connect(url: str, certificates: Path) -> Channel:
    tls = ssl.create_default_context(cafile=certificates / "ca.pem")
    tls.load_cert_chain(certificates / "cert.pem", certificates / "key.pem")
    tls.set_alpn_protocols(["h2"])
    node = urlsplit(url)
    # Every node's certificate has this name, whatever the node's address is.
    return Channel(node.hostname, node.port, ssl=tls, config=Configuration(ssl_target_name_override="agent.forkypig"))


async def main(source: str) -> None:
    # A request that is sent again with the same id, to any node, creates no further forks.
    request = ForkRequest(source=source, count=2, keep=Keep(ttl_ms=60_000), request_id=uuid.uuid4().hex)
    async with connect(os.environ["FPAGENT_NODES"].split()[0], Path(os.environ["FPAGENT_CERTS"])) as channel:
        response = await VmServiceStub(channel).Fork(request, timeout=60)

    print(f"{source} was paused for {response.pause_ms:.1f} ms")
    # The call succeeds even if single forks fail.
    for child in response.children:
        print(f"{child.name}: {child.error or 'runs'}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    asyncio.run(main(sys.argv[1]))
