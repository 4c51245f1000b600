"""When `fpagent dev` replaces a machine, and what the new one gets of the old."""

import os
import re
import signal
import subprocess
import threading
import time
from contextlib import contextmanager
from http.server import HTTPServer, SimpleHTTPRequestHandler

import pytest
from conftest import DOCKERFILE, IMAGES

from support import data, until

# A server that saves its data only when it is stopped, and refuses to start on the files of a running one.
SERVER = """[ ! -e /data/lock ] || exit 1
trap 'cat /dev/shm/rows >>/data/rows; rm /data/lock; exit' TERM
touch /data/lock /dev/shm/rows
while :; do sleep 1; done"""


@pytest.fixture
def shop(tree):
    """Has a dependency, and declares no data."""
    install = "COPY deps .\nRUN cp deps /installed && mkdir /data\nCOPY . ."
    start = 'CMD ["sh", "server.sh"]\nREADY test -e /dev/shm/rows\n'
    (tree / "Dockerfile").write_text(DOCKERFILE.replace("COPY . .", install) + start)
    (tree / "server.sh").write_text(SERVER)
    tree.sh("echo 1 >deps")
    tree.set(keep=None)
    tree.commit()
    return tree


def machine():
    [vm] = [vm for vm in data("vm", "ls")["items"] if vm["name"].startswith("dev-")]
    return vm


def test_data_that_nobody_has_declared_goes_only_on_request(shop):
    shop.dev("echo row >/dev/shm/rows")
    first = machine()
    shop.sh("echo {} >package.json")
    shop.dev("true")

    shop.sh("echo 2 >deps")
    shop.dev("true", code=1)
    assert all(words in shop.errors for words in ["deps has changed", "keep = [", "--fresh"])
    shop.sh("git checkout -q deps")
    assert shop.dev("cat /dev/shm/rows") == "row\n" and machine()["id"] == first["id"]

    # The user can declare it now.
    shop.sh("echo VOLUME /data >>Dockerfile")
    assert shop.dev("cat /data/rows") == "row\n"

    assert shop.fp("dev", "--fresh", "--", "ls", "/data") == "lock\n"
    previous = f"{first['name']}-previous"
    assert not data("snapshot", "show", previous).get("expiresAt")
    shop.fp("fork", f"@{previous}", "--name", "old")
    assert shop.fp("exec", "old", "--", "cat", "/data/rows") == "row\n"
    shop.fp("dev", "--rm")
    until(lambda: previous not in [one.get("name") for one in data("snapshot", "ls")["items"]])


def test_kept_directories_arrive_whole_and_before_the_start(shop):
    listing = "cd /data; stat -c '%N %u:%g %a %h' . sub sub/*; cat /app/cache/upload"
    shop.sh("mkdir static; echo old | tee static/a >static/b; echo static/built >>.gitignore")
    shop.set(keep=["/data/", "cache", "static"])
    shop.dev("""echo row >/dev/shm/rows; echo file >cache/upload; touch static/built
        cd /data; mkdir -m 2750 sub; chmod 700 .
        touch -d '2001-01-01 00:00:00' 'sub/a b'; ln 'sub/a b' sub/hard; ln -s /etc/passwd sub/link
        chown -Rh 70:71 .""")
    before = shop.dev(listing)

    shop.sh("echo 2 >deps; echo new >static/a; rm static/b")
    assert shop.dev("cat /installed /data/rows static/a; ls static") == "2\nrow\nnew\na\nbuilt\n"
    assert shop.dev(listing) == before
    assert shop.dev("stat -c %Y /data/sub/hard") == "978307200\n"
    assert shop.sh("cat static/a; ls static") == "new\na\n"

    # Another worktree gets none of it.
    shop.commit()
    assert shop.add("other").dev("ls /data") == "lock\n"


def test_data_survives_a_branch_that_does_not_declare_it(shop):
    shop.sh("sed -i 's|>>/data/rows|\\| tee -a /data/rows >saved/last|' server.sh; mkdir saved; echo >saved/last")
    shop.set(keep=["/data", "saved"])
    shop.dev("echo row >/dev/shm/rows")
    shop.sh("echo 2 >deps")
    shop.set(keep=["saved"])
    shop.dev("true")
    assert shop.sh("cat saved/last") == "row\n"

    shop.sh("echo 1 >deps")
    shop.set(keep=[])
    assert shop.dev("cat /data/rows") == "row\n"


def test_a_volume_outside_the_project_does_not_hide_a_new_build(shop):
    # The source is behind two links.
    shop.sh("ln -s deps middle; ln -s middle first; printf 'COPY first /venv/lib\\nVOLUME /venv\\n' >>Dockerfile")
    assert shop.dev("cat /venv/lib") == "1\n"
    shop.sh("echo 2 >deps")
    shop.dev("true", code=2)
    assert '"!/venv"' in shop.errors


def test_a_volume_does_not_hide_the_packages_of_a_new_build(shop):
    shop.sh("sed -i 's|^COPY \\. \\.|RUN cp deps cache/installed\\nVOLUME /app/cache /data\\n&|' Dockerfile")
    shop.dev("echo row >/dev/shm/rows")
    shop.sh("echo 2 >deps")
    shop.dev("true", code=2)
    assert '"!/app/cache"' in shop.errors
    shop.set(keep=["!/app/cache"])
    assert shop.dev("cat cache/installed /data/rows") == "2\nrow\n"

    # A volume that is not kept declares nothing.
    shop.sh("chmod 600 deps")
    shop.set(keep=["!/app/cache", "!/data"])
    shop.dev("true", code=1)
    assert "deps has changed" in shop.errors


def test_a_refresh_that_changes_an_input_is_followed_by_a_build(shop):
    shop.set(keep=[], refresh="cp index.html deps")
    assert shop.dev("cat /installed; touch /precious") == "one\n"

    # The machine in between does not become the previous one.
    shop.sh("echo 2 >deps; echo two >index.html")
    assert shop.dev("cat /installed") == "two\n"
    shop.fp("fork", f"@{machine()['name']}-previous", "--name", "old")
    shop.fp("exec", "old", "--", "test", "-e", "/precious")


def test_a_link_from_the_machine_gives_the_build_no_ignored_file(tree):
    tree.sh("echo RUN true >>Dockerfile; echo secret >.env; echo .env >>.gitignore")
    tree.set(rebuild=["text"])
    tree.dev("ln -sf .env text")
    tree.dev("true", code=2)
    assert "text leads to .env" in tree.errors


def test_a_replacement_that_fails_or_is_killed_leaves_the_machine_running(shop):
    shop.set(keep=["/dta"])
    shop.dev("echo row >/dev/shm/rows")
    first = machine()
    shop.sh("echo 2 >deps")
    shop.dev("true", code=2)
    assert "has /dta" in shop.errors and shop.fp("exec", ".", "--", "cat", "/dev/shm/rows") == "row\n"

    shop.set(keep=["/data"])
    replacing = shop.start("dev", "--", "true")
    assert any("carrying over" in line for line in replacing.stderr)
    replacing.kill()
    replacing.communicate()
    shop.sh("git checkout -q deps")
    assert shop.dev("cat /dev/shm/rows") == "row\n" and machine()["id"] == first["id"]


def test_nothing_is_replaced_while_dev_watches_or_for_its_own_output(shop):
    shop.set(keep=[])
    watch = shop.start("dev")
    try:
        watch.stdout.readline()
        first = machine()
        shop.sh("echo 2 >deps")
        assert any("deps has changed" in line for line in watch.stderr)
    finally:
        watch.send_signal(signal.SIGINT)
        watch.communicate()

    with (shop / "deps").open("w") as output:
        subprocess.check_call([os.environ["FPAGENT"], "dev", "--", "cat", "/installed"], cwd=shop.path, stdout=output)
    assert shop.sh("cat deps") == "1\n" and machine()["id"] == first["id"]


def test_a_build_has_the_key_of_the_files_that_it_got(shop):
    shop.sh("sed -i '/^COPY deps/iRUN sleep 2' Dockerfile; sed -i 's/^RUN cp deps/RUN sleep 2; cp deps/' Dockerfile")
    shop.commit()
    other = shop.add("other")
    building = shop.start("dev", "--", "cat", "/installed")
    for text, line in [("2", "RUN sleep 2"), ("1", "cp deps")]:
        assert any(line in printed for printed in building.stderr)
        shop.sh(f"echo {text} >deps")
    assert building.communicate()[0] == other.dev("cat /installed") == "1\n"


def test_the_build_says_what_it_has_read(tree):
    start = f"FROM docker-archive:{IMAGES}/base.tar AS base\nRUN busybox --install -s /usr/bin\nWORKDIR /app\n"
    (tree / "Dockerfile").write_text(start + """ONBUILD COPY text /by-trigger
        FROM base AS unused
        COPY index.html /
        FROM base
        ARG FILE
        COPY $FILE /by-argument""")
    tree.sh("""sed -i 's/"--disk"/"--build-arg", "FILE", &/' forkypig.toml; echo a >a; echo b >b""")
    show = '$FPAGENT dev -- sh -c "cat /by-argument; tail -n 1 /by-trigger; [ -e /mark ] || echo new; touch /mark"'
    for change, expected in [
        ("FILE=a", "a\n9\nnew\n"),
        ("echo two >index.html; echo bb >b; FILE=a", "a\n9\n"),
        ("FILE=b", "bb\n9\nnew\n"),
        ("echo 10 >>text; FILE=b", "bb\n10\nnew\n"),
    ]:
        assert tree.sh(f"{change} {show}") == expected


def test_dev_asks_where_the_project_is(tree):
    tree.sh("mkdir -p backend/app; touch backend/app/a")
    (tree / "Dockerfile").write_text(DOCKERFILE.replace("COPY . .", "COPY backend/app backend/app\nWORKDIR backend"))
    tree.dev("true", code=2)
    assert "`dir`" in tree.errors
    tree.set(dir="/app")
    tree.dev("touch backend/app/b")
    assert (tree / "backend/app/b").exists()


def test_a_new_machine_keeps_the_users_settings(tree):
    def settings():
        [vm] = data("vm", "ls")["items"]
        is_protected = vm["ha"] in ["arming", "restore"]
        return [is_protected, *(vm.get(key) for key in ["network", "expiresAt", "sleepAfterMs", "checkpoints"])]

    # A policy that has come from the build follows the build.
    tree.dev("true")
    tree.sh("""sed -i 's/"--disk"/"--allow", "example.org:443", &/' forkypig.toml""")
    tree.fp("dev", "--fresh")
    assert "example.org" in tree.fp("vm", "egress", ".")

    for command in ["vm egress . --egress none", "vm protect . --ha restore", "keep vm . --forever",
                    "vm sleep . --never", "checkpoints on . --keep 7", "vm expose . 8000"]:
        tree.fp(*command.split())
    before = settings()
    assert before[0]
    for lost in [["exposed ports"], []]:
        tree.fp("dev", "--fresh")
        assert re.findall("old one's (.*)", tree.errors) == lost
        saved = re.search(r"fork @(\S+)`", tree.errors)[1]
        assert settings() == before and not data("snapshot", "show", saved).get("expiresAt")


def test_rules_of_the_user_do_not_keep_a_machine_open_or_from_starting(tree):
    tree.dev("true")
    tree.fp("vm", "egress", ".", "--deny", "bad.example.test")
    tree.sh("""sed -i 's/"--disk"/"--egress", "none", &/' forkypig.toml""")
    tree.fp("dev", "--fresh")
    policy = tree.fp("vm", "egress", ".")
    assert "bad.example.test" in policy and "public" not in policy

    tree.sh("echo value | $FPAGENT secret create TOKEN")
    tree.fp("vm", "egress", ".", "--inject", "api.example.test=Authorization: {{TOKEN}}")
    tree.fp("secret", "rm", "TOKEN")
    tree.fp("dev", "--fresh", code=1)
    assert "vm egress ." in tree.errors and "--rm" not in tree.errors
    tree.fp("vm", "egress", ".", "--egress", "none")
    tree.fp("dev", "--fresh")


def test_the_next_command_finishes_an_interrupted_replacement(tree, tmp_path):
    tree.sh("""sed -i 's/"--disk"/"--egress", "all", &/' forkypig.toml""")
    tree.dev("true")
    tree.fp("vm", "protect", ".", "--ha", "restore")
    [old] = data("vm", "ls")["items"]
    tree.sh("sed -i s/all/public/ forkypig.toml")

    # From just before its fork, the command runs in short turns, so that it is killed before it has finished.
    def has_forked():
        replacing.send_signal(signal.SIGCONT)
        time.sleep(0.005)
        replacing.send_signal(signal.SIGSTOP)
        assert replacing.poll() is None, replacing.communicate()
        return any(vm["name"] == old["name"] and vm["id"] != old["id"] for vm in data("vm", "ls")["items"])

    replacing = tree.start("dev", "--", "true")
    while not any(tmp_path.rglob("unfinished")):
        assert replacing.poll() is None, replacing.communicate()
        time.sleep(0.001)
    until(has_forked)
    replacing.kill()
    replacing.communicate()

    tree.dev("true")
    assert data("vm", "show", old["name"])["ha"] in ["arming", "restore"]
    tree.sh("sed -i s/public/none/ forkypig.toml")
    tree.dev("true")
    assert "public" not in tree.fp("vm", "egress", ".")


@contextmanager
def halted_replacement(tree, option):
    """Halts `dev` while the new machine's entry point starts. The Dockerfile's READY must take a moment."""
    replacing = tree.start("dev", option)
    assert any("starting the entry point" in line for line in replacing.stderr)
    replacing.send_signal(signal.SIGSTOP)
    try:
        yield replacing
    finally:
        replacing.send_signal(signal.SIGCONT)


def test_no_command_is_killed_by_a_replacement(tree):
    tree.sh("echo READY sleep 3 >>Dockerfile")
    running = tree.pausing("touch /old")
    tree.fp("dev", "--rebuild", code=1)
    assert "another command is running" in tree.errors
    running.communicate()

    with halted_replacement(tree, "--rebuild") as replacing:
        waiting = tree.start("exec", ".", "--", "sh", "-c", "[ ! -e /old ] && echo alive")
    replacing.communicate()
    assert replacing.returncode == 0 and waiting.communicate()[0] == "alive\n"


def test_the_entry_point_of_a_new_machine_starts_with_the_users_policy(tree):
    with HTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"10.0.2.2:{server.server_port}"
        tree.sh(f"""sed -i 's/"--disk"/"--allow", "{address}", &/' forkypig.toml; sed -i /^CMD/d Dockerfile""")
        with (tree / "Dockerfile").open("a") as file:
            file.write(f"CMD wget -q -O /page http://{address}/; echo $? >/status; sleep 600\nREADY test -s /status\n")
        tree.commit()
        assert tree.dev("cat /status") == "0\n"

        tree.fp("vm", "egress", ".", "--egress", "none")
        tree.fp("dev", "--fresh")
        assert tree.dev("cat /status") == "1\n"

        # Another worktree gets no start that had this policy.
        assert tree.add("other").dev("cat /status") == "0\n"
        server.shutdown()


def test_a_policy_that_is_narrowed_during_a_replacement_stays_narrow(tree):
    tree.sh("""sed -i 's/"--disk"/"--allow", "example.org:443", &/' forkypig.toml; echo READY sleep 3 >>Dockerfile""")
    tree.dev("true")
    tree.fp("vm", "egress", ".", "--egress", "public")
    with halted_replacement(tree, "--fresh") as replacing:
        tree.fp("vm", "egress", ".", "--allow", "example.org:443")
    replacing.communicate()
    assert replacing.returncode == 0 and "public" not in tree.fp("vm", "egress", ".")
