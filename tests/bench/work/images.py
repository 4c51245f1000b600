"""Container images that share their base, as the tasks of an evaluation do."""

import hashlib
import io
import json
import random
import tarfile
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from page.figures import report

from .node import MIB, Node, timed

TASKS = 20
OWN_MIB = 10
MEDIA = "application/vnd.oci.image"

Descriptor = dict[str, Any]


class Layout:
    """A folder with images in the format of OCI."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._manifests: list[Descriptor] = []
        (folder / "blobs/sha256").mkdir(parents=True)
        (folder / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')

    def add_blob(self, kind: str, content: bytes) -> Descriptor:
        digest = hashlib.sha256(content).hexdigest()
        (self.folder / "blobs/sha256" / digest).write_bytes(content)
        return {"mediaType": f"{MEDIA}.{kind}", "digest": f"sha256:{digest}", "size": len(content)}

    def add_image(self, name: str, layers: list[Descriptor]) -> None:
        config = {
            "architecture": "amd64", "os": "linux", "config": {"Cmd": ["sleep", "infinity"]},
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]},
        }
        config_blob = self.add_blob("config.v1+json", json.dumps(config).encode())
        manifest = {"schemaVersion": 2, "config": config_blob, "layers": layers}
        manifest_blob = self.add_blob("manifest.v1+json", json.dumps(manifest).encode())

        self._manifests.append(manifest_blob | {"annotations": {"org.opencontainers.image.ref.name": name}})
        (self.folder / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": self._manifests}))


def only_layer(saved_image: Path) -> bytes:
    with tarfile.open(saved_image) as archive:
        layer = archive.extractfile(max(archive, key=lambda entry: entry.size))
        assert layer, f"{saved_image} has no layer"
        return layer.read()


def own_layer(number: int) -> bytes:
    entry = tarfile.TarInfo("task")
    entry.size = OWN_MIB * MIB
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as archive:
        archive.addfile(entry, io.BytesIO(random.Random(number).randbytes(entry.size)))
    return layer.getvalue()


def tasks(node: Node, images: Path) -> None:
    imports, sizes, starts = [], [], []
    with TemporaryDirectory(dir="/var/tmp") as folder:
        layout = Layout(Path(folder))
        base = layout.add_blob("layer.v1.tar", only_layer(images / "container/docker.tar"))

        for number in range(TASKS):
            name = f"task{number}"
            layout.add_image(name, [base, layout.add_blob("layer.v1.tar", own_layer(number))])
            before = node.disk()
            imports.append(timed(node.call, "image", "import", name, f"oci:{folder}:{name}"))
            sizes.append(node.disk() - before)

            created = timed(node.call, "vm", "create", name, "--image", name, "--memory", "512M", "--wait")
            starts.append(created + timed(node.ask, name))
            node.remove_vms()

    report("A further image: the import", median(imports[1:]), "s", imports[0], "the first image")
    report("Its disk space", median(sizes[1:]), "MiB", sizes[0], "the first image")
    report("A new VM of it answers", median(starts[1:]), "s", starts[0], "the first image")
