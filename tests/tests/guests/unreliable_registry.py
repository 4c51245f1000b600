"""A registry for the OCI layout `layout` that fails each kind of request once. Prints its port, and logs to `requests`.

It also takes pushes to the repository `new`, whose content it hides with 403, and discards them.
With --proxy it is an HTTPS proxy, and itself the registry at the other end of each tunnel.
With --gateway it redirects all requests to that port, and renames the repository.
With --no-blobs it has only manifests. With --identity-token it gives tokens only for the refresh token `secret`.
"""

import json
import ssl
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs

failed: set[str] = set()
token = "t"
busy_until = 0.0
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)


def fails_first(what: str) -> bool:
    """Returns true only for the first call with this argument."""
    is_first = what not in failed
    failed.add(what)
    return is_first


class Registry(BaseHTTPRequestHandler):
    def do_CONNECT(self) -> None:
        self.send_response(200)
        self.end_headers()
        try:
            with tls.wrap_socket(self.connection, server_side=True) as inner:
                Registry(inner, self.client_address, self.server)
        except OSError:
            pass  # The client does not trust the certificate.

    def do_GET(self) -> None:
        kind, name = self.path.split("?")[0].split("/")[-2:]
        if "--gateway" in sys.argv:
            self.send_response(307)
            self.send_header("Location", f"http://127.0.0.1:{sys.argv[-1]}{self.path.replace('outer', 'small')}")
            self.send_header("Content-Length", "0")
            return self.end_headers()
        if name == "token":
            if "--identity-token" in sys.argv:
                return self.answer(401, b"")
            if Path("token-server-fails").exists() or token != "t" and fails_first("renewal"):
                return self.answer(503, b"Service Unavailable", "token")
            return self.answer(200, json.dumps({"token": token}).encode())
        if self.headers["Authorization"] != f"Bearer {token}":
            return self.answer(401, b"")
        if self.path.startswith("/v2/new/"):
            return self.answer(403, b"", kind)
        if kind == "blobs" and "--no-blobs" in sys.argv:
            return self.answer(404, b"", kind)
        if kind == "manifests" and fails_first(kind):
            return self.answer(429, b"", kind)
        if not name.startswith("sha256:"):
            name = json.loads(Path("layout/index.json").read_text())["manifests"][0]["digest"]
        content = Path("layout/blobs", name.replace(":", "/")).read_bytes()
        if wanted := self.headers["Range"]:
            return self.answer(206, content[int(wanted.removeprefix("bytes=").rstrip("-")):], kind)
        self.answer(200, content, kind, is_cut=kind == "blobs" and fails_first(name))

    do_HEAD = do_GET

    def do_POST(self) -> None:
        global busy_until
        if self.path == "/token":
            form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
            is_valid = form["refresh_token"] == ["secret"] and form["scope"] == ["repository:small:pull"]
            return self.answer(200 if is_valid else 401, json.dumps({"access_token": token}).encode())
        if fails_first("upload"):
            busy_until = time.monotonic() + 2
        self.answer(429 if time.monotonic() < busy_until else 202, b"", "uploads")

    def do_PUT(self) -> None:
        global token
        self.rfile.read(int(self.headers["Content-Length"]))
        token = "renewed"
        is_valid = self.headers["Authorization"] == f"Bearer {token}"
        self.answer(201 if is_valid else 401, b"", self.path.split("/")[3])

    def answer(self, status: int, content: bytes, kind: str = "", is_cut: bool = False) -> None:
        with open("requests", "a") as log:
            print("cut" if is_cut else status, kind, file=log)
        scheme = "https" if "--proxy" in sys.argv else "http"
        self.send_response(status)
        scope = f'repository:{self.path.split("/")[2]}:pull' if self.path.startswith("/v2/") else ""
        self.send_header("WWW-Authenticate", f'Bearer realm="{scheme}://{self.headers["Host"]}/token",scope="{scope}"')
        self.send_header("Location", "/v2/new/blobs/uploads/1?state=a")
        self.send_header("Retry-After", "2" if kind == "uploads" else "unknown")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content[:len(content) // 2] if is_cut else content)

    def log_message(self, format: str, *arguments: object) -> None:
        """Prints nothing."""


if "--proxy" in sys.argv:
    tls.load_cert_chain("ca.crt", "key")
server = ThreadingHTTPServer(("127.0.0.1", 0), Registry)
print(server.server_port, flush=True)
server.serve_forever()
