"""A database and a web server take 200 steps. tests/tests/guests/checkpoints.rs restarts all agents in between."""

import tarfile

import forkypig
import pytest
from e2b import CommandExitException, Sandbox

from support import REPOSITORY, data, fp, shell

AS_POSTGRES = "/usr/sbin/chroot --userspec=70:70 /pg /usr/lib/postgresql/15/bin"
SQL = "sql 'select count(*) from orders'"
FETCH = "busybox wget -qO- 127.0.0.1:8001/cgi-bin/orders"
DROP = "sql 'drop table orders'"
KILL = "kill $(cat /run/shop.pid)"
SETUP = f"""set -e
    mkdir -p /pg/dev /shop/cgi-bin; tar -xf /dev/shm/layer.tar -C /pg; rm /dev/shm/layer.tar; mount --rbind /dev /pg/dev
    printf '#!/bin/sh\\nLC_ALL=C exec {AS_POSTGRES}/psql -h 127.0.0.1 -U postgres -Atc "$1"' >/usr/bin/sql
    printf "#!/bin/sh\\necho; {SQL}" >/shop/cgi-bin/orders
    chmod +x /usr/bin/sql /shop/cgi-bin/orders
    LC_ALL=C setsid {AS_POSTGRES}/postgres -D /home/postgres/data -h 127.0.0.1 -k /tmp >/pg.log 2>&1 &
    setsid busybox httpd -f -p 8001 -h /shop >/dev/null 2>&1 &
    echo $! >/run/shop.pid
    for _ in $(seq 100); do sql 'create table orders (number int)' && exit; sleep 1; done
    cat /pg.log >&2; false"""


def test_200_steps(tmp_path):
    with tarfile.open(REPOSITORY / ".local/image/container/postgres.tar") as image:
        image.extract("layer.tar", tmp_path)
    fp("fork", "@base", "--name", "setup")
    fp("cp", tmp_path / "layer.tar", "setup:/dev/shm/")
    shell("setup", SETUP)
    fp("snapshot", "create", "setup", "shop")
    fp("vm", "rm", "--force", "setup")
    fp("checkpoints", "on", "@shop")

    sandbox = Sandbox.create("shop", timeout=3600)
    special = {number: f"sql 'insert into orders values ({number})'" for number in range(10, 71, 10)}
    special |= {73: DROP, 150: KILL}
    for number in range(1, 200):
        if number % 9 == 0:
            sandbox.files.write(f"/home/user/{number}", "text")
            assert sandbox.files.read(f"/home/user/{number}") == "text"
        else:
            sandbox.commands.run(special.get(number, f"echo {number} >/step"), user="root")
    with pytest.raises(CommandExitException):
        sandbox.commands.run("exit 5")

    steps = data("log", sandbox.sandbox_id)["items"]
    assert [step["gap"] for step in steps[:200]] == [""] * 200
    assert (steps[0]["exitCode"], steps[2]["command"], steps[200]["name"]) == (5, "(upload) /home/user/198", "shop")


def test_bisect_and_undo():
    [listed] = Sandbox.list().next_items()
    fp("vm", "move", listed.sandbox_id, "--timeout", "5m")

    with forkypig.Cluster() as cluster:
        vm = cluster.vm(listed.sandbox_id)
        killed = vm.bisect(FETCH).first_bad
        # A test runs as the sandbox's user, who may not call chroot.
        dropped = vm.bisect(SQL, user="root").first_bad
        assert (killed.back, killed.command) == (50, KILL)
        assert (dropped.back, dropped.command) == (127, DROP)
        assert ("removed", "8001/tcp") in [(one.change, one.name) for one in vm.step(50).diff()]
        vm.undo(dropped.back + 1)

    sandbox = Sandbox.connect(listed.sandbox_id)
    assert sandbox.commands.run(f"kill -0 $(cat /run/shop.pid) && {FETCH}", user="root").stdout == "7\n"
