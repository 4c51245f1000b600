"""Measures how soon a desktop is usable, and what it costs. All that is compared takes turns."""

import io
import os
import re
import shutil
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

import forkypig
from page.figures import report
from PIL import Image

from bench import cluster
from bench.bare_desktop import BareDesktop, bare_desktop
from support import REPOSITORY, data, fp, use_new_key

ROUNDS = 3
SHORT_ROUNDS = 25
IDLE_SECONDS = 20
TIMEOUT = 900
# Each screenshot takes processor time from the boot.
BOOT_POLL_SECONDS = 2
# The page is green, and turns red at a key.
PAGE = "<body bgcolor=lime onkeydown=\"document.bgColor='red'\">"
GREEN, RED = (0, 255, 0), (255, 0, 0)

samples: dict[str, list[float]] = defaultdict(list)


class Desktop:
    """A VM with the methods of a `BareDesktop`."""

    def __init__(self, vm: forkypig.Vm) -> None:
        self._screen = vm.screen()
        self.press = self._screen.press

    def png(self) -> bytes:
        return self._screen.screenshot().png


def build_template() -> None:
    context = cluster.HOME / "template"
    shutil.copytree(REPOSITORY / "deploy/templates/desktop", context)
    (context / "bin/page.html").write_text(PAGE)
    script = context / "bin/desktop"
    script.write_text(script.read_text().replace("about:blank", "/usr/local/bin/page.html"))

    base = f"BASE=docker-archive:{REPOSITORY}/.local/image/container/desktop.tar"
    fp("image", "build", "-t", "desktop", "--memory", "2G", "--screen", "1280x800", "--build-arg", base,
       "--egress", "none", "--ready-timeout", "15m", context)


def wait_for_colour(desktop: Desktop | BareDesktop, colour: tuple[int, int, int], pause: float) -> None:
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        picture = Image.open(io.BytesIO(desktop.png()))
        if picture.getpixel((picture.width // 4, picture.height // 2)) == colour:
            return
        time.sleep(pause)
    raise TimeoutError(f"the screen has not become {colour}")


def use(kind: str, desktop: Desktop | BareDesktop, begun: float, pause: float = 0.05) -> None:
    """Notes when the page is shown, and when the browser has answered a key."""
    wait_for_colour(desktop, GREEN, pause)
    samples[f"{kind} shown"].append(time.monotonic() - begun)
    desktop.press("a")
    wait_for_colour(desktop, RED, 0.05)
    samples[f"{kind} answered"].append(time.monotonic() - begun)


@contextmanager
def timed(name: str) -> Iterator[None]:
    begun = time.monotonic()
    yield
    samples[name].append(time.monotonic() - begun)


def measure_boot(client: forkypig.Cluster) -> None:
    begun = time.monotonic()
    with client.create("booted", "desktop", memory_mib=2048, screen=(1280, 800), egress=forkypig.Egress("none")) as vm:
        use("boot", Desktop(vm), begun, pause=BOOT_POLL_SECONDS)


def export_disk(template: forkypig.Snapshot, disk: Path) -> None:
    with template.fork()[0] as vm:
        # Without a node, nothing gives the guest an id, which D-Bus needs.
        vm.run("mkdir -p /var/lib/dbus && cat /etc/machine-id >/var/lib/dbus/machine-id")
        vm.run("pkill -9 chromium; sleep 1; rm -rf /home/user/.config/browser; sync")
        with vm.snapshot("disk"):
            fp("snapshot", "export", "disk", disk, "--disk-only", "--timeout", f"{TIMEOUT}s")


def save_bare_desktop(disk: Path, is_emulated: bool) -> None:
    begun = time.monotonic()
    with bare_desktop(disk, is_emulated) as desktop:
        wait_for_colour(desktop, GREEN, BOOT_POLL_SECONDS)
        # The template has also rested before its capture.
        time.sleep((time.monotonic() - begun) / 3)
        desktop.save("warm")
    os.sync()


def measure_starts(template: forkypig.Snapshot, disk: Path, is_emulated: bool) -> None:
    begun = time.monotonic()
    with template.fork()[0] as vm:
        use("fork", Desktop(vm), begun)
        begun = time.monotonic()
        vm.reset(template)
        use("reset", Desktop(vm), begun)

    begun = time.monotonic()
    with bare_desktop(disk, is_emulated, "-loadvm", "warm") as desktop:
        use("loadvm", desktop, begun)


def kibibytes(text: str, name: str) -> int:
    return int(re.findall(rf"^{name}:\s+(\d+)", text, re.MULTILINE)[0])


def measure_idle_fork(template: forkypig.Snapshot, disk: Path, is_emulated: bool) -> None:
    with template.fork()[0] as vm:
        time.sleep(IDLE_SECONDS)
        process = Path(f"/proc/{vm.info().pid}/smaps_rollup").read_text()
        samples["private"].append(kibibytes(process, "Pss_Anon") / 1024)
        guest = vm.read("/proc/meminfo").decode()
        samples["used"].append((kibibytes(guest, "MemTotal") - kibibytes(guest, "MemFree")) / 1024)

        with bare_desktop(disk, is_emulated, "-loadvm", "warm", "-S") as bare:
            for _ in range(SHORT_ROUNDS):
                with timed("screenshot"):
                    vm.screen().screenshot()
                with timed("screendump"):
                    bare.png()


def report_all() -> None:
    def beside(what: str, name: str, unit: str, baseline: str, label: str) -> None:
        report(what, median(samples[name]), unit, median(samples[baseline]), label)

    beside("A fork shows the page", "fork shown", "s", "boot shown", "a boot")
    beside("A fork shows the page", "fork shown", "s", "loadvm shown", "QEMU's `loadvm`")
    beside("A fork has answered a key", "fork answered", "s", "boot answered", "a boot")
    beside("A fork has answered a key", "fork answered", "s", "loadvm answered", "QEMU's `loadvm`")
    beside("A reset shows the page", "reset shown", "s", "loadvm shown", "QEMU's `loadvm`")
    beside("A reset has answered a key", "reset answered", "s", "loadvm answered", "QEMU's `loadvm`")
    beside(f"Private memory of a fork after {IDLE_SECONDS} idle seconds", "private", "MiB", "used", "the guest uses")
    beside("A screenshot from Python", "screenshot", "s", "screendump", "QEMU's `screendump` as PNG")


def measure_all(client: forkypig.Cluster) -> None:
    disk = cluster.HOME / "bare.qcow2"
    build_template()
    template = client.snapshot("desktop")
    with template.fork()[0] as vm:
        is_emulated = data("vm", "show", vm.name)["emulated"]

    measure_boot(client)
    export_disk(template, disk)
    save_bare_desktop(disk, is_emulated)

    for _ in range(ROUNDS):
        measure_starts(template, disk, is_emulated)
    measure_idle_fork(template, disk, is_emulated)


def main() -> None:
    use_new_key()
    with forkypig.Cluster() as client:
        measure_all(client)
    report_all()


if __name__ == "__main__":
    main()
