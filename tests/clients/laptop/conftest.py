"""A laptop: a user without root in another network namespace, without /proc, with only the client-only program."""

import os
import re
import shutil
import socket
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from support import ADDRESSES, CLIENT, REPOSITORY, until

USER = 61000
LINK = f"fp{os.getpid()}"
NETWORK = f"198.19.{os.getpid() % 256}"
SERVER = f"{NETWORK}.1"

CERTIFICATES = """
new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2'
$new -subj /CN=authority -keyout ca.key -out ca.pem
$new -subj /CN=vms.test -keyout vms.key -out vms.pem -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE \\
    -addext subjectAltName=DNS:vms.test,DNS:inner.test,IP:$0
"""
PREPARE = """
ip link set lo up
for file in hosts passwd; do mount --bind $file /etc/$file; done
mount -t tmpfs tmpfs "$0"
umount --lazy /proc
echo ready
exec sleep infinity
"""


def program(package, path):
    """deploy/deps.sh unpacks a server, unless it is installed."""
    unpacked = REPOSITORY / ".local" / package / path
    return unpacked if unpacked.exists() else f"/{path}"


def free_port():
    with socket.create_server((SERVER, 0)) as probe:
        return probe.getsockname()[1]


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex((SERVER, port)) == 0


@contextmanager
def running(command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


class Laptop:
    def __init__(self, pid, folder):
        self.folder, self.home, self.server = folder, folder / "home", SERVER
        self._enter = ["nsenter", f"--target={pid}", "--net", "--mount", f"--wdns={self.home}",
                       "setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]

    def command(self, script):
        variables = [f"HOME={self.home}", f"PATH={self.home}/bin:/usr/bin:/bin"]
        return [*self._enter, "env", "-i", *variables, "sh", "-ec", script]

    def attempt(self, script, input=""):
        return subprocess.run(self.command(script), input=input, capture_output=True, text=True, timeout=900)

    def run(self, script, input=""):
        done = self.attempt(script, input)
        assert done.returncode == 0, f"{script}: {done.stderr}"
        return done.stdout


@pytest.fixture(scope="session")
def folder():
    """A directory that other users can reach. Each pytest that starts closes the parent of all its own directories."""
    with tempfile.TemporaryDirectory() as path:
        os.chmod(path, 0o755)
        yield Path(path)


@pytest.fixture(scope="session")
def laptop(folder):
    subprocess.run(["sh", "-ec", CERTIFICATES, SERVER], cwd=folder, check=True, capture_output=True)
    (folder / "hosts").write_text(f"127.0.0.1 localhost\n{SERVER} vms.test\n")
    (folder / "passwd").write_text(f"root:x:0:0::/root:/bin/sh\nann:x:{USER}:{USER}::{folder}/home:/bin/sh\n")
    (folder / "home/bin").mkdir(parents=True)
    shutil.copy(CLIENT, folder / "home/bin/fpagent")
    shutil.copy(shutil.which("busybox"), folder)
    subprocess.run(["chown", "-R", f"{USER}:{USER}", folder / "home"], check=True)

    holder = ["unshare", "--net", "--mount", "sh", "-ec", PREPARE, REPOSITORY]
    with running(holder, cwd=folder, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"ready\n"
        subprocess.run(["sh", "-ec", f"""
            ip link add {LINK} type veth peer name eth0 netns {process.pid}
            ip address add {SERVER}/30 dev {LINK} && ip link set {LINK} up
            nsenter --target {process.pid} --net sh -ec 'ip address add {NETWORK}.2/30 dev eth0; ip link set eth0 up'
        """], check=True)
        yield Laptop(process.pid, folder)


@pytest.fixture(scope="session")
def nginx(laptop):
    """The addresses of servers, by how they are set up. `guide` is the one in the manual."""
    guide = re.search(r"```nginx\n(.*?)```", (REPOSITORY / "docs/guides/laptops.md").read_text(), re.DOTALL)[1]
    servers = {
        "guide": guide,
        # The default limits for bodies and buffers, and half of the default time for silence.
        "ordinary": re.sub(r".*(client_|_timeout|grpc_|buffering).*\n", "", guide).replace(
            "location / {", "location / { proxy_read_timeout 30s;"),
        "below a path": guide.replace("location /", "location /team/").replace("7480;\n", "7480/;\n"),
        "without upgrades": re.sub(r".*(Upgrade|Connection).*\n", "", guide),
        "sign-in": guide.replace("location / {", "location / { return 302 https://sso.test/?to=$uri;"),
        "no gateway": guide.replace("127.0.0.1:7480", "127.0.0.1:9"),
    }
    ports = {name: free_port() for name in servers}
    blocks = "".join(block.replace("listen 443", f"listen {SERVER}:{ports[name]}") for name, block in servers.items())
    blocks = blocks.replace("/etc/ssl", str(laptop.folder)).replace("127.0.0.1:7480", ADDRESSES[-1])
    temporary = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (laptop.folder / "nginx.conf").write_text(
        f"daemon off; pid nginx.pid; events {{}} http {{ access_log off; {temporary} {blocks} }}")

    with running([program("nginx", "usr/sbin/nginx"), "-p", laptop.folder, "-e", "nginx.log", "-c", "nginx.conf"]):
        until(lambda: listens(ports["guide"]))
        yield {name: f"https://vms.test:{port}" for name, port in ports.items()}


@pytest.fixture(scope="session")
def squid(laptop):
    """The HOST:PORT of a proxy. Only it knows the name inner.test, and it wants the login ann:sesame."""
    folder, port = laptop.folder / "squid", free_port()
    folder.mkdir()
    folder.chmod(0o777)
    (folder / "hosts").write_text(f"{SERVER} inner.test\n")
    (folder / "squid.conf").write_text(f"""
        http_port {SERVER}:{port}
        hosts_file {folder}/hosts
        dns_nameservers 127.0.0.1
        acl known req_header Proxy-Authorization YW5uOnNlc2FtZQ==
        http_access allow known
        http_access deny all
        pid_filename none
        cache_log {folder}/cache.log
        access_log none
        mime_table /dev/null
        icon_directory {folder}
        error_directory {folder}
        unlinkd_program /bin/true
        pinger_enable off
        shutdown_lifetime 0 seconds
    """)
    libraries = {"LD_LIBRARY_PATH": str(REPOSITORY / ".local/squid/usr/lib/x86_64-linux-gnu")}
    with running([program("squid", "usr/sbin/squid"), "-Nf", folder / "squid.conf"], env=os.environ | libraries):
        until(lambda: listens(port))
        yield f"{SERVER}:{port}"
