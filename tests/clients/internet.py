"""The world outside a test's hosts: a name server, web and echo servers, a package index, and two upstream proxies.

tests/src/internet.rs runs this in a network namespace that has all the addresses below. The argument is a folder with
server.pem. Each query and request adds a line to `seen` in it. While it has the file `moved`, a.example has
another address.
"""

import base64
import io
import json
import socket
import socketserver
import ssl
import struct
import sys
import threading
import zipfile
from http.server import BaseHTTPRequestHandler
from pathlib import Path

FOLDER = Path(sys.argv[1])
NAMES = {
    "a.example": "192.0.2.7", "shared.example": "192.0.2.7", "x.wild.example": "192.0.2.8", "evil.example": "192.0.2.9",
    "api.example": "192.0.2.10", "forged.example": "192.0.2.10", "index.example": "192.0.2.11",
    "inner.example": "10.77.0.254", "short.corp.example": "192.0.2.7",
}
NAME_SERVER = "10.77.0.254"
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
TLS.load_cert_chain(FOLDER / "server.pem")
WHEEL = "piglet-1.0-py3-none-any.whl"


def note(line):
    with open(FOLDER / "seen", "a") as seen:
        seen.write(f"{line}\n")


def resolve(query):
    labels, at = [], 12
    while query[at]:
        labels.append(query[at + 1:at + 1 + query[at]].decode())
        at += 1 + query[at]
    name = ".".join(labels).lower()
    note(f"dns {name}")
    if (FOLDER / "moved").exists():
        NAMES["a.example"] = "192.0.2.8"
    has_answer = name in NAMES and query[at + 1:at + 3] == b"\0\1"
    head = query[:2] + struct.pack("!5H", 0x8180 if name in NAMES else 0x8183, 1, has_answer, 0, 0)
    record = b"\xc0\x0c" + struct.pack("!HHIH", 1, 1, 60, 4) + socket.inet_aton(NAMES[name]) if has_answer else b""
    return head + query[12:at + 5] + record


def wheel():
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        archive.writestr("piglet.py", "SOUND = 'oink'\n")
        archive.writestr("piglet-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: piglet\nVersion: 1.0\n")
        archive.writestr("piglet-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr("piglet-1.0.dist-info/RECORD", "")
    return content.getvalue()


class Dns(socketserver.BaseRequestHandler):
    def handle(self):
        query, server = self.request
        server.sendto(resolve(query), self.client_address)


class StreamDns(socketserver.StreamRequestHandler):
    def handle(self):
        answer = resolve(self.rfile.read(int.from_bytes(self.rfile.read(2), "big")))
        self.wfile.write(len(answer).to_bytes(2, "big") + answer)


class UdpEcho(socketserver.BaseRequestHandler):
    def handle(self):
        packet, server = self.request
        server.sendto(packet, self.client_address)


class Echo(socketserver.StreamRequestHandler):
    """Speaks first, repeats each line, and says goodbye after the client's end."""

    def handle(self):
        self.wfile.write(b"hello\n")
        for line in self.rfile:
            self.wfile.write(line)
        self.wfile.write(b"goodbye\n")


class Web(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        token = self.headers["authorization"]
        note(f"http {self.headers['host']} {self.path} {token}")
        note(f"at {self.connection.getsockname()[0]} {self.path}")
        body = {
            "/simple/piglet/": f'<a href="/{WHEEL}">{WHEEL}</a>'.encode(), f"/{WHEEL}": wheel(),
            "/large": bytes(1 << 20), "/repository/info/refs?service=git-upload-pack": b"",
        }.get(self.path, json.dumps({"authorized": token is not None}).encode())
        if "/debian/" in self.path:
            file = FOLDER / "debian" / self.path.rsplit("/", 1)[1]
            if not file.exists():
                return self.send_error(404)
            body = file.read_bytes()
        self.send_response(200)
        self.send_header("content-type", "text/html")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class SecureWeb(Web):
    def setup(self):
        self.request = TLS.wrap_socket(self.request, server_side=True)
        super().setup()


class Tunnel(socketserver.StreamRequestHandler):
    """An upstream proxy for the user `ann` with the password `sesame`. It speaks HTTP and SOCKS 5."""

    def handle(self):
        kind, host, port = self.socks() if self.rfile.peek(1)[:1] == b"\5" else self.http()
        note(f"{kind} {host}:{port}")
        with socket.create_connection((NAMES.get(host, host), port)) as server:
            threading.Thread(target=self.upload, args=[server], daemon=True).start()
            while chunk := server.recv(1 << 16):
                self.wfile.write(chunk)

    def upload(self, server):
        while chunk := self.rfile.read1():
            server.sendall(chunk)
        server.shutdown(socket.SHUT_WR)

    def http(self):
        head = b"".join(iter(self.rfile.readline, b"\r\n"))
        assert base64.b64encode(b"ann:sesame") in head
        host, port = head.split()[1].decode().split(":")
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
        return "connect", host, int(port)

    def socks(self):
        read = self.rfile.read
        read(read(2)[1])
        self.wfile.write(b"\5\2")
        assert (read(read(2)[1]), read(read(1)[0])) == (b"ann", b"sesame")
        self.wfile.write(b"\1\0")
        host = read(read(1)[0]).decode() if read(4)[3] == 3 else socket.inet_ntoa(read(4))
        port = int.from_bytes(read(2), "big")
        self.wfile.write(b"\5\0\0\1" + bytes(6))
        return "socks", host, port


socketserver.ThreadingMixIn.daemon_threads = True
socketserver.BaseServer.handle_error = lambda *_: None
servers = [socketserver.UDPServer((NAME_SERVER, 53), Dns), socketserver.UDPServer(("192.0.2.7", 7), UdpEcho)]
servers.append(socketserver.ThreadingTCPServer((NAME_SERVER, 53), StreamDns))
for number, handler in (7, Echo), (80, Web), (443, SecureWeb), (3128, Tunnel):
    servers.append(socketserver.ThreadingTCPServer(("", number), handler))
for one in servers:
    threading.Thread(target=one.serve_forever, daemon=True).start()
note("ready")
sys.stdin.read()
