"""Sessions and tunnels (RFC 4254, sshd(8)) give the same results with our server as with sshd."""

import hashlib
import os
import random
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import asyncssh
import paramiko
import pytest

from comparison import Difference, compare
from ssh_servers import TIMEOUT, VM, guest
from support import unique, until

LARGE = random.Random(1).randbytes(5_000_000)
"""More than all windows on the way."""

PROGRAMS = {
    "outputs and exit code": ("echo out; echo err >&2; exit 7", b""),
    "exit code 255": ("exit 255", b""),
    "missing program": ("absent 2>/dev/null", b""),
    "quotes and lines": ("printf '%s|' \"a b\" '$HOME' ä\necho $#", b""),
    "all bytes": ("cat", bytes(range(256))),
    "user": ("id; pwd; umask; echo $HOME $USER $LOGNAME $SHELL", b""),
    "descriptors": ("ls /proc/self/fd; tty", b""),
    "default signals": ("grep -E 'Sig(Blk|Ign)' /proc/self/status", b""),
    "output through tee": ("exec > >(tee /dev/null); echo hello", b""),
    "output through a slow filter": ("exec > >(sleep 1; sort); echo pear; echo apple", b""),
    "errors through two filters": ("exec 2> >(sleep 1; sort | tr a-z A-Z >&2); echo late >&2; exit 3", b""),
    "detached job": ("sleep 900 >/dev/null 2>&1 </dev/null & echo started", b""),
    "closed outputs": ("exec >&- 2>&-; sleep 1; exit 4", b""),
    "closed input": ("exec <&-; sleep 1; echo on", LARGE),
    "exit before the input ends": ("head -c 5", LARGE),
    "both directions": ("sleep 3; cat", LARGE),
    "output with unread input": ("sleep 3; head -c 3000000 /dev/zero; head -c 3000000 /dev/zero >&2", LARGE),
}
SESSIONS = {
    "output of a job": ("(sleep 2; echo late) & echo early", b""),
    "errors of a job": ("(sleep 2; echo late >&2) >/dev/null & exit 5", b""),
    "killed": ("echo before; kill -KILL $$", b""),
    "killed by a rare signal": ("kill -XCPU $$", b""),
    "startup files": ("echo $FROM_BASHRC/$FROM_PROFILE; wc -w <<<\"$SSH_CLIENT $SSH_CONNECTION $SSH_TTY\"", b""),
}
"""`fpagent exec` has its own rules for these."""


def run(words, data=b""):
    done = subprocess.run(words, input=data, capture_output=True, timeout=TIMEOUT)
    return done.returncode, done.stdout, done.stderr


def by_openssh(server, command, data):
    return run(["ssh", *server.shared, server.host, command], data)


def by_asyncssh(server, command, data):
    done = server.wait(server.asyncssh.run(command, input=data, stdin=asyncssh.DEVNULL, encoding=None))
    return done.exit_signal[0] if done.exit_signal else done.exit_status, done.stdout, done.stderr


def by_paramiko(server, command, data):
    with ThreadPoolExecutor() as pool, started(server, command) as channel:
        outputs = [pool.submit(file.read) for file in (channel.makefile("rb"), channel.makefile_stderr("rb"))]
        send_all(channel, data)
        output, errors = (one.result() for one in outputs)
        return exit_status(channel), output, errors


def by_exec(server, command, data):
    if server.host == "sshd":
        return by_openssh(server, command, data)
    return run([os.environ["FPAGENT"], "exec", VM, "-i", "--user", "bob", "--", "bash", "-c", command], data)


def shortened(result):
    code, *outputs = result
    return code, *(one if len(one) < 300 else (len(one), hashlib.sha256(one).hexdigest()) for one in outputs)


@pytest.mark.parametrize("client, name", [
    *((client, name) for name in PROGRAMS | SESSIONS for client in (by_openssh, by_paramiko, by_asyncssh)),
    *((by_exec, name) for name in PROGRAMS),
])
def test_program(servers, client, name):
    compare(*(shortened(client(server, *(PROGRAMS | SESSIONS)[name])) for server in servers))


def started(server, command, terminal=False):
    channel = server.channel()
    if terminal:
        channel.get_pty("vt100", 100, 30)
    channel.exec_command(command)
    return channel


def send_all(channel, data):
    """The other side may close before it has read everything."""
    with suppress(OSError):
        channel.sendall(data)
        channel.shutdown_write()


def rest(channel):
    return channel.makefile("rb").read()


def exit_status(channel):
    assert channel.status_event.wait(TIMEOUT)
    return channel.recv_exit_status()


def written(path):
    return until(lambda: guest(f"cat {path} 2>/dev/null; :"))


SCENARIOS = {}


def scenario(*cases, difference=None):
    """Adds a function to the table, once for each tuple of arguments. It gets a server and the name of a new file."""
    def add(function):
        for case in cases or [()]:
            SCENARIOS[" ".join([function.__name__, *map(str, case)])] = function, case, difference
        return function
    return add


# Ends after its output has lost its reader, and records the signals and errors on the way.
WITNESS = """
trap 'seen+=" TERM"' TERM; trap 'hup=HUP' HUP; trap '' PIPE
nohup sleep 900 >/dev/null 2>&1 </dev/null &
until grep -q sleep /proc/$!/comm; do sleep 0.1; done
for _ in {1..500}; do echo . || { seen+=" unread"; break; }; sleep 0.2; done 2>/dev/null
cat >/dev/null; sleep 3
kill $! && seen+=" job"
echo $hup $seen >%s
"""


@scenario(("-T",), ("-tt",))
def client_is_killed(server, path, option):
    words = ["ssh", *server.options, option, server.host, WITNESS % path]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        assert client.stdout.read(1) == b"."
        client.kill()
    return written(path)


@scenario((False,), (True,))
def client_closes_its_channel(server, path, terminal):
    with started(server, WITNESS % path, terminal) as channel:
        channel.recv(1)
    return written(path)


@scenario()
def client_closes_after_its_input(server, path):
    with started(server, f"sleep 2; wc -c >{path}") as channel:
        channel.sendall(LARGE[:1_500_000])
    return written(path)


@scenario()
def client_closes_with_full_windows(server, path):
    with started(server, f"yes; echo $? >{path}") as channel:
        channel.sendall(LARGE[:1_500_000])
        until(lambda: len(channel.in_buffer) > 2_000_000)
    return written(path)


@scenario()
def client_reads_only_after_writing(server, path):
    with started(server, f"head -c 4000000 /dev/zero & wc -c >{path}") as channel:
        until(lambda: len(channel.in_buffer) > 2_000_000)
        send_all(channel, LARGE)
        return written(path), by_paramiko(server, "echo other channel", b""), len(rest(channel))


@scenario()
def exit_status_precedes_a_job(server, path):
    with started(server, f"(cat; until [ -e {path} ]; do sleep 0.2; done; echo late) <&0 & exit 6") as channel:
        status = exit_status(channel)
        guest(f"touch {path}")
        return status, rest(channel)


@scenario(difference=Difference(False, "internals/guest.md", "The end of the output arrives only"))
def end_of_output_precedes_the_exit(server, path):
    with started(server, f"exec >&- 2>&-; sleep 3; echo closed >{path}; read") as channel:
        written(path)
        by_paramiko(server, "true", b"")
        return bool(channel.eof_received)


@scenario(("-n",))
@scenario(("-T",), difference=Difference("0\n", "internals/guest.md", "`ssh web.fp yes | head` ends only with `-n`"))
def reader_of_the_client_leaves(server, path, option):
    words = ["ssh", *server.shared, option, server.host, f"head -c 5000000 /dev/zero; echo $? >{path}"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        client.stdout.read(1)
        client.stdout.close()
        client.wait(TIMEOUT)
    return written(path)


@scenario(("INT",), ("TERM",), ("KILL",), ("USR2",))
def signal_passes_unread_input(server, path, name):
    process = server.wait(server.asyncssh.create_process("echo; exec sleep 900", encoding=None))
    server.wait(process.stdout.readline())
    process.stdin.write(LARGE)
    process.send_signal(name)
    return server.wait(process.wait()).exit_signal[0]


@scenario()
def terminal_is_resized_and_interrupted(server, path):
    script = "echo -n .; read; stty size; echo $TERM >&2; [ $SSH_TTY = $(tty) ] && echo -n +; exec sleep 900"
    with started(server, script, terminal=True) as channel:
        channel.recv(1)
        channel.resize_pty(132, 43)
        channel.send("typed\r")
        output = b"".join(iter(lambda: channel.recv(1) or b"+", b"+"))
        channel.send("\3")
        return output, exit_status(channel)


@scenario()
def terminal_has_the_modes_of_the_client(server, path):
    modes = {asyncssh.PTY_ECHO: 0, asyncssh.PTY_VERASE: 8, asyncssh.PTY_IUTF8: 1, asyncssh.PTY_ONLCR: 0,
             asyncssh.PTY_VSUSP: 255, asyncssh.PTY_VQUIT: 28, asyncssh.PTY_VKILL: 64}
    return server.wait(server.asyncssh.run("stty -a", term_type="xterm", term_size=(90, 20), term_modes=modes)).stdout


@scenario()
def terminal_ends_with_its_shell(server, path):
    with started(server, "trap '' HUP; sleep 900 & seq 3000; exit 2", terminal=True) as channel:
        return len(rest(channel)), exit_status(channel)


@scenario()
def login(server, path):
    return run(["ssh", *server.shared, "-T", server.host], b"shopt login_shell; echo $FROM_PROFILE $PATH; exit 3")


@scenario(difference=Difference(True, "internals/guest.md", "keeps the VM's `PATH`"))
def login_with_another_path(server, path):
    done = server.wait(server.asyncssh.run(input="echo $FROM_PROFILE $PATH", env={"PATH": "/opt/a b:/opt/c:/usr/bin"}))
    return done.stdout.startswith("yes /opt/a b:/opt/c:/usr/local/bin:")


@scenario()
def variables(server, path):
    return server.wait(server.asyncssh.run('echo "$A|${B-unset}"', env={"A": "x=y\n$z", "B": ""})).stdout


@scenario(("-caes128-ctr",), ("-caes256-gcm@openssh.com",), ("-C",), ("-oRekeyLimit=100K",))
def transport(server, path, option):
    return shortened(run(["ssh", *server.options, option, server.host, "cat"], LARGE[:300_000]))


@scenario()
def unknown_subsystem(server, path):
    with server.channel() as channel, pytest.raises(paramiko.SSHException):
        channel.invoke_subsystem("absent")
    return by_paramiko(server, "echo on", b"")


@scenario(difference=Difference(False, "guides/vms.md", "`-R`"))
def remote_forwarding(server, path):
    with suppress(paramiko.SSHException):
        return bool(server.paramiko.get_transport().request_port_forward("127.0.0.1", 0))
    return False


@scenario(("localhost", 8000), ("127.0.0.1", 8000), ("::1", 8000), ("10.0.2.15", 8000), ("shop.test", 8000),
          ("absent.test", 8000), ("localhost", 9), ("localhost", 0), ("/run/open.sock", 8000),
          ("/run/open.sock",), ("/run/root.sock",), ("/run/absent.sock",))
def tunnel_target(server, path, *target):
    is_unix = len(target) == 1
    connect = server.asyncssh.open_unix_connection if is_unix else server.asyncssh.open_connection
    try:
        reader, writer = server.wait(connect(*target))
    except asyncssh.ChannelOpenError:
        return "refused"
    writer.write(b"who\n" if is_unix else b"greet\n")
    return server.wait(reader.read())


def tunnel(server, line):
    channel = server.paramiko.get_transport().open_channel("direct-tcpip", ("localhost", 8000), ("127.0.0.1", 1))
    channel.settimeout(TIMEOUT)
    channel.sendall(line + "\n")
    return channel


@scenario(("count", 1_000_000), ("greet", 1_000_000), ("reset", 0))
def tunnel_answer_after_input(server, path, action, size):
    with tunnel(server, action) as channel:
        send_all(channel, LARGE[:size])
        return shortened((0, rest(channel)))


@scenario()
def tunnel_input_after_the_answer(server, path):
    with tunnel(server, f"listen {path}") as channel:
        assert rest(channel) == b""
        channel.sendall(LARGE[:1_000_000])
    return written(path)


@scenario()
def tunnel_is_closed_with_a_full_window(server, path):
    with tunnel(server, f"flood {path}") as channel:
        until(lambda: len(channel.in_buffer) > 2_000_000)
    return written(path)


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(servers, name):
    function, case, difference = SCENARIOS[name]
    compare(*(function(server, f"/tmp/{unique()}", *case) for server in servers), difference)
