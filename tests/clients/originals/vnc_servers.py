"""The tiny guest with a screen, once in a plain QEMU and once as our VM, and a minimal viewer."""

import os
import re
import socket
import struct
import subprocess
from contextlib import ExitStack, contextmanager

from support import fp, shell, until

TIMEOUT = 300

# Records what the console's keyboard map makes of the keys, and the events of both devices.
SETUP = r"""
device() { basename $(dirname $(dirname $(grep -l "$1" /sys/class/input/event*/device/name))); }
exec 3</dev/tty1 4</dev/input/$(device keyboard) 5</dev/input/$(device Tablet)
stty raw -echo <&3; echo 0 >/proc/sys/kernel/sysrq; dmesg -n 1
for fd in 3 4 5; do setsid cat <&$fd >>/tmp/record$fd 2>&1 & done
"""
TEXT, KEYS, POINTER = 3, 4, 5

# Sets the card's mode, and paints the last pixel of the second row.
MODE = """
card=$(dirname $(grep -l 0x030000 /sys/bus/pci/devices/*/class))
memory=$(sed -n '1s/ .*//p' $card/resource) at=$(($(sed -n '3s/ .*//p' $card/resource) + 0x500))
devmem $((at + 8)) 16 0; devmem $((at + 2)) 16 {0}; devmem $((at + 4)) 16 {1}; devmem $((at + 6)) 16 32
devmem $((at + 8)) 16 0x41; devmem $((memory + (2 * {0} - 1) * 4)) 32 0xc08040
"""


class Viewer:
    def __init__(self, machine, version=b"003.008"):
        self.link = socket.create_connection(("127.0.0.1", machine.port), TIMEOUT)
        # Nagle's algorithm would deliver paced keys in bursts, which overflow QEMU's keyboard queue.
        self.link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.file = self.link.makefile("rb")
        self.greeting = self.file.read(12)
        self.link.sendall(b"RFB " + version + b"\n")
        if version in (b"003.007", b"003.008"):
            self.greeting += self.file.read(2)
            self.link.sendall(b"\1")
        if version != b"003.007":
            self.greeting += self.file.read(4)

        self.link.sendall(b"\1")
        *self.size, self.format, name_length = self.receive(">HH16sI")
        self.file.read(name_length)

    def send(self, layout, *values):
        self.link.sendall(struct.pack(layout, *values))

    def receive(self, layout):
        return struct.unpack(layout, self.file.read(struct.calcsize(layout)))

    def close(self):
        self.file.close()
        self.link.close()


class Machine:
    def set_mode(self, width, height):
        self.shell(MODE.format(width, height))
        self.refresh()

    def forget(self):
        self.shell("for fd in 3 4 5; do : >/tmp/record$fd; done")

    def recorded(self, what):
        return bytes.fromhex(self.shell(f"od -An -v -tx1 /tmp/record{what}"))

    def events(self, what):
        """Returns type, code and value of each event of keys, buttons and axes."""
        return [event for event in struct.iter_unpack("16xHHi", self.recorded(what)) if event[0] in (1, 2, 3)]


class Original(Machine):
    port = 5901

    def __init__(self, stack):
        self.console, console = socket.socketpair()
        self.monitor, monitor = socket.socketpair()
        script = f""". ./image.env; exec qemu-system-x86_64 -M q35,vmport=off -m 128 -nodefaults -display none \
            -kernel vmlinuz -initrd initrd -append "$CMDLINE video=640x480" \
            -drive file=disk.qcow2,if=virtio,snapshot=on \
            -device VGA,vgamem_mb=32 -device virtio-tablet -vnc 127.0.0.1:1,key-delay-ms=0 \
            -chardev socket,id=console,fd={console.fileno()} -serial chardev:console \
            -chardev socket,id=monitor,fd={monitor.fileno()} -mon monitor"""
        with console, monitor:
            qemu = subprocess.Popen(["sh", "-c", script], cwd=os.environ["FP_TEST_IMAGE"],
                                    pass_fds=[console.fileno(), monitor.fileno()])
        stack.enter_context(qemu)
        stack.callback(qemu.kill)

        read_until(self.monitor, b"(qemu) ")
        read_until(self.console, b"# ")
        self.console.sendall(b"stty -echo; tee | sh\n")
        self.shell(":")

    def shell(self, script):
        self.console.sendall(f"{script}\necho END$((1 + 1))\n".encode())
        return read_until(self.console, b"END2\r\n").decode()

    def refresh(self):
        self.monitor.sendall(b"screendump /dev/null\n")
        read_until(self.monitor, b"(qemu) ")

    def pace(self):
        """QEMU drops the keys that a busy guest has no room for."""
        self.shell(":")


class Ours(Machine):
    def __init__(self, stack):
        fp("vm", "create", "desk", "--image", "tiny", "--screen", "1440x2560", "--wait", "--timeout", "5m")
        stack.callback(fp, "vm", "rm", "--force", "desk")
        command = [os.environ["FPAGENT"], "vnc", "desk", "--port", "0", "--no-password"]
        server = subprocess.Popen(command, stdout=subprocess.PIPE)
        stack.enter_context(server)
        stack.callback(server.kill)
        self.port = int(re.search(rb"127\.0\.0\.1:(\d+)", server.stdout.readline())[1])

    def shell(self, script):
        return shell("desk", script)

    def refresh(self):
        fp("screenshot", "desk", "/dev/null")

    def pace(self):
        """Our server does that itself."""


def read_until(link, end):
    link.settimeout(TIMEOUT)
    text = b""
    while not text.endswith(end):
        byte = link.recv(1)
        assert byte, text
        text += byte
    return text.removesuffix(end)


@contextmanager
def start():
    with ExitStack() as stack:
        machines = Original(stack), Ours(stack)
        for machine in machines:
            until(lambda: "Tablet" in machine.shell("cat /sys/class/input/event*/device/name"))
            machine.shell(SETUP)
        yield machines
