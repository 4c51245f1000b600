import e2b
import pytest

from e2b_clients.conftest import inside
from support import until


def test_run(box):
    """`commands.run` with user, directory, variables and callbacks"""
    out, err = [], []
    result = box.commands.run("echo $SHARED $OWN $E2B_SANDBOX_ID $USER $PWD; echo é >&2", envs={"OWN": "new"},
                              on_stdout=out.append, on_stderr=err.append)
    assert result.stdout == "".join(out) == f"a b new {box.sandbox_id} user /home/user\n"
    assert result.stderr == "".join(err) == "é\n"
    assert box.commands.run("id -u; pwd; cat", user="root", cwd="/tmp").stdout == "0\n/tmp\n"
    assert box.commands.run("sleep 600 &>/dev/null & seq 100000").stdout.split() == [*map(str, range(1, 100001))]
    for late in "(sleep 1; echo b) & echo a", "exec > >(tee /tmp/log); echo a; echo b":
        assert box.commands.run(late).stdout == "a\nb\n"


def test_run_errors(box):
    """`commands.run`: exit code, time-out, unknown user and directory"""
    with pytest.raises(e2b.CommandExitException) as failed:
        box.commands.run("echo no >&2; exit 3")
    assert (failed.value.exit_code, failed.value.stderr) == (3, "no\n")
    with pytest.raises(e2b.TimeoutException):
        box.commands.run("sleep 600", timeout=1)
    until(lambda: not box.commands.list())
    with pytest.raises(e2b.AuthenticationException):
        box.commands.run("true", user="missing")
    with pytest.raises(e2b.InvalidArgumentException, match="/missing"):
        box.commands.run("true", cwd="/missing")


def test_background(box):
    """`commands.list`, `connect`, `send_stdin`, `close_stdin`, `kill`; `disconnect` and `wait` of a handle"""
    started = box.commands.run("cat", background=True, stdin=True, timeout=0)
    started.disconnect()
    assert [(one.pid, one.args[-1]) for one in box.commands.list()] == [(started.pid, "cat")]
    again = box.commands.connect(started.pid)
    box.commands.send_stdin(started.pid, "hello")
    box.commands.close_stdin(started.pid)
    assert again.wait().stdout == "hello"

    sleeper = box.commands.run("sleep 600", background=True)
    assert sleeper.kill()
    with pytest.raises(e2b.CommandExitException):
        sleeper.wait()
    assert not box.commands.kill(sleeper.pid)
    with pytest.raises(e2b.NotFoundException):
        box.commands.connect(sleeper.pid)


def terminal(flavour, begin, first):
    """Returns the handle of a terminal, and a function that waits for its whole output."""
    output = bytearray()
    if flavour == "sync":
        handle = begin(first)
        return handle, lambda: handle.wait(on_pty=output.extend) and output
    handle = begin(first, on_data=output.extend)
    return handle, lambda: handle.wait() and output


def test_pty(box, flavour):
    """`pty.create`, `connect`, `resize`, `send_stdin`, `kill`"""
    first, _ = terminal(flavour, box.pty.create, e2b.PtySize(rows=24, cols=80))
    first.disconnect()
    _, output = terminal(flavour, box.pty.connect, first.pid)
    box.pty.resize(first.pid, e2b.PtySize(rows=31, cols=101))
    box.pty.send_stdin(first.pid, b"stty size; exit\n")
    assert b"31 101" in output()
    assert not box.pty.kill(first.pid)
    assert box.pty.kill(terminal(flavour, box.pty.create, e2b.PtySize(rows=24, cols=80))[0].pid)


def test_stream_input(box, flavour):
    """`commands.stream_input`, `pty.stream_input`"""
    def send(module, pid, pieces):
        if flavour == "sync":
            return module.stream_input(pid, iter(pieces))
        with module.stream_input(pid) as stream:
            for piece in pieces:
                stream.send(piece)

    counter = box.commands.run("wc -c", background=True, stdin=True)
    send(box.commands, counter.pid, [bytes(100_000)] * 5)
    counter.close_stdin()
    assert counter.wait().stdout == "500000\n"
    handle, output = terminal(flavour, box.pty.create, e2b.PtySize(rows=24, cols=80))
    send(box.pty, handle.pid, [b"echo $((111 * 111))", b"; exit\n"])
    assert b"12321" in output()


def test_binary_commands(binary_box, flavour):
    """`commands` and `pty` with binary protobuf"""
    for test in test_run, test_run_errors, test_background:
        test(binary_box)
    for test in test_pty, test_stream_input:
        test(binary_box, flavour)
    kind = {"content-type": "application/proto"}
    broken = inside(binary_box, "POST", "/process.Process/List", headers=kind, content=b"\xff")
    assert (broken.status_code, broken.json()["code"]) == (400, "invalid_argument")


def test_variables(box):
    """`GET /envs` of a sandbox"""
    variables = inside(box, "GET", "/envs").json()
    assert (variables["SHARED"], variables["E2B_SANDBOX_ID"]) == ("a b", box.sandbox_id)
    assert inside(box, "GET", "/envs", headers={"x-access-token": ""}).status_code == 401


def test_git(box):
    """`git`: init, clone, status, add, commit, push, pull, branches. All of `git` runs as commands"""
    git = box.git
    git.init("/tmp/origin", bare=True, initial_branch="main")
    git.clone("/tmp/origin", "/tmp/work")
    box.files.write("/tmp/work/note", "one")
    assert not git.status("/tmp/work").is_clean
    git.add("/tmp/work")
    git.commit("/tmp/work", "first", author_name="Ann", author_email="ann@example.com")
    git.push("/tmp/work", remote="origin", branch="main")
    git.pull("/tmp/work")
    git.create_branch("/tmp/work", "next")
    assert git.branches("/tmp/work").branches == ["main", "next"]
    with pytest.raises(e2b.GitUpstreamException):
        git.pull("/tmp/work")
