"""The web server in the guests of the tests."""

import base64
import hashlib
import json
import socket
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    count = sent = 0

    def do_GET(self):
        if self.headers["Upgrade"] == "websocket":
            self.echo()
        elif self.path == "/drip":
            self.stream(b"drip\n", 0.1)
        elif self.path == "/flood":
            self.stream(bytes(1 << 16), 0)
        else:
            Handler.count += 1
            headers = {name.lower(): value for name, value in self.headers.items()}
            self.answer(vm=socket.gethostname(), path=self.path, headers=headers, count=self.count, sent=self.sent,
                        threads=threading.active_count())

    def do_POST(self):
        self.answer(md5=hashlib.md5(self.rfile.read(int(self.headers["Content-Length"]))).hexdigest())

    def answer(self, **fields):
        body = json.dumps(fields).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

    def stream(self, piece, pause):
        """Only the end of the connection ends this answer, so a proxy could easily hide that it broke."""
        self.close_connection = True
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")
        for _ in range(10_000):
            self.wfile.write(piece)
            Handler.sent += len(piece)
            time.sleep(pause)

    def echo(self):
        """Echoes WebSocket frames of up to 125 bytes: RFC 6455."""
        self.close_connection = True
        proof = hashlib.sha1(self.headers["Sec-WebSocket-Key"].encode() + b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11")
        self.wfile.write(b"HTTP/1.1 101 OK\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
                         b"Sec-WebSocket-Accept: %s\r\n\r\n" % base64.b64encode(proof.digest()))
        while head := self.rfile.read(6):
            data = bytes(byte ^ head[2 + at % 4] for at, byte in enumerate(self.rfile.read(head[1] & 127)))
            self.wfile.write(bytes([head[0], len(data)]) + data)
            if head[0] == 0x88:
                return


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("127.0.0.1", 8000), Handler).serve_forever(poll_interval=3600)
