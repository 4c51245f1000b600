"""Makes small images of several layers, and counts their downloads."""

import base64
import hashlib
import json
import os
import re
import select
import socket
import socketserver
import subprocess
from collections import Counter

from e2b import Template

LOGIN = base64.b64encode(b"ann:sesame")


class Relay(socketserver.BaseRequestHandler):
    def handle(self):
        with socket.create_connection(os.environ["FP_REGISTRY"].split(":")) as registry:
            peers = {self.request: registry, registry: self.request}
            while True:
                source = select.select(peers, [], [])[0][0]
                if not (piece := source.recv(1 << 16)):
                    return
                for digest in re.findall(rb"^GET /v2/\S+/blobs/(\S+)", piece):
                    self.server.downloads[digest] += 1
                    self.server.before_download()
                self.server.manifests += re.findall(rb"^(GET|HEAD) /v2/\S+/manifests/", piece)
                if self.server.is_silent:
                    continue
                if self.server.is_public and source is self.request:
                    piece = piece.replace(b" HTTP/1.1\r\n", b" HTTP/1.1\r\nAuthorization: Basic %b\r\n" % LOGIN)
                peers[source].sendall(piece)


class Images(socketserver.ThreadingTCPServer):
    """A relay in front of the registry."""

    daemon_threads = True
    is_public = False
    is_silent = False

    def __init__(self, folder):
        super().__init__(("127.0.0.1", 0), Relay)
        self.folder = folder
        self.downloads = Counter()
        self.manifests = []
        """The method of each request for a manifest."""
        self.before_download = lambda: None

    def layer(self, script):
        """Runs a script in an empty folder, and returns the name of an archive with the result."""
        name = hashlib.sha256(script.encode()).hexdigest()
        if not (self.folder / name).exists():
            self.run("sh", "-ec", f"umask 022; mkdir {name}; cd {name}\n{script}\ntar -cf ../{name}.tar .")
        return f"{name}.tar"

    def push(self, name, *scripts):
        """Pushes an image with a layer for each script, and returns a template of it."""
        layers = [self.layer(script) for script in scripts]
        digests = ["sha256:" + hashlib.sha256((self.folder / layer).read_bytes()).hexdigest() for layer in layers]
        config = {"os": "linux", "architecture": "amd64", "rootfs": {"type": "layers", "diff_ids": digests}}
        (self.folder / "image.json").write_text(json.dumps(config))
        (self.folder / "manifest.json").write_text(json.dumps([{"Config": "image.json", "Layers": layers}]))

        self.run("tar", "-cf", "image.tar", "manifest.json", "image.json", *layers)
        self.run("skopeo", "copy", "-q", "--dest-tls-verify=false", "--dest-creds=ann:sesame",
                 "docker-archive:image.tar", f"docker://{os.environ['FP_REGISTRY']}/{name}")
        return Template().from_image(f"127.0.0.1:{self.server_address[1]}/{name}", "ann", "sesame")

    def run(self, *words):
        subprocess.run(words, cwd=self.folder, check=True)
