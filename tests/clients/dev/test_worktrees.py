"""`fpagent dev` in worktrees."""

import re
import shlex
import signal

import httpx
import pytest
from conftest import DOCKERFILE, IMAGES, OPTIONS

from support import REPOSITORY, data, until


def test_the_guide(tree):
    """A shell script stands in for Django, and a file outside the project for its database."""
    page = (REPOSITORY / "docs/guides/worktrees.md").read_text()
    settings, session = re.findall(r"```\w+\n(.*?)```", page, re.DOTALL)[:2]
    (tree / "forkypig.toml").write_text(f"{settings}options = [{OPTIONS}]\n")
    python = "RUN printf '#!/bin/sh\\n. ./$1' >/bin/python && chmod +x /bin/python"
    (tree / "Dockerfile.dev").write_text(DOCKERFILE.replace("COPY", f"{python}\nCOPY"))
    (tree / "manage.py").write_text("""mkdir -p catalog/migrations
        if [ $2 = migrate ]; then ls catalog/migrations >/database; else touch catalog/migrations/0028_isbn.py; fi""")

    printed, databases = "", []
    for command in re.findall(r"^\$ fpagent (.*)", session, re.MULTILINE):
        tree.fp(*shlex.split(command))
        printed += tree.errors
        databases.append(tree.fp("cp", ".:/database", "-"))
    assert all(line in printed for line in session.splitlines() if not line.startswith("$"))
    assert databases == ["", "0028_isbn.py\n", ""]


def test_commands_see_the_worktree_and_their_changes_come_back(tree):
    tree.sh("mkdir src; echo a >src/a; echo secret >.env; echo .env >>.gitignore; echo .env >>.dockerignore")
    assert tree.dev("cat src/a made-by-build cache/old; [ ! -e .env ]; [ ! -e .git ]") == "a\nbuilt\nkept\n"
    assert tree.sh("git status --short") == " M .dockerignore\n M .gitignore\n?? src/\n"
    time_of_text = tree.dev("stat -c %y text")

    # What was sent does not return, and neither does what Git ignores.
    tree.sh("mv src lib; echo file >src")
    tree.dev("[ -f src ]; mkdir -p new/deep .tool/v; echo b >new/deep/b; echo x >cache/x; echo '*' >.tool/.gitignore;"
             "rm lib/a; exit 7", code=7)
    assert tree.errors == "deleted   lib/a\nadded     new/deep/b\n"
    tree.dev("echo later >.tool/v/state")
    assert tree.errors == "" and not (tree / "cache").exists() and not (tree / ".tool").exists()
    assert tree.dev("stat -c %y text") == time_of_text

    tree.fp("apply", "--undo", ".")
    assert (tree / "lib/a").exists() and tree.dev("cat lib/a; [ ! -e new ]") == "a\n"
    assert type(tree)(tree / "lib").dev("pwd") == "/app/lib\n"

    # Edits during a run merge, and a conflict changes nothing.
    running = tree.pausing("sed -i s/1/guest/ text")
    tree.sh("sed -i s/9/local/ text")
    assert "merged    text" in running.communicate()[1]
    assert tree.dev("sed -n '1p;9p' text") == "guest\nlocal\n"
    running = tree.pausing("sed -i s/5/guest/ text; echo also >also")
    tree.sh("sed -i s/5/local/ text")
    assert "conflict  text" in running.communicate()[1] and running.returncode == 1
    assert not (tree / "also").exists()
    tree.fp("dev", "--rm", code=1)
    assert tree.fp("dev", "--ours", "--", "sed", "-n", "5p", "text") == "local\n" and (tree / "also").exists()

    # An undo restores the machine, and never the user's files.
    tree.dev("echo data >/database; echo migration >0001")
    tree.dev("rm /database")
    tree.sh("rm 0001")
    tree.fp("undo", ".")
    assert tree.dev("cat /database; [ ! -e 0001 ]; echo migration >0001") == "data\n" and (tree / "0001").exists()

    # Work of other commands is kept until it has come back, also through sleep and a boot.
    tree.fp("exec", ".", "--", "sh", "-c", "echo by-exec >by-exec; echo last words >/dev/console")
    tree.fp("vm", "suspend", ".")
    tree.fp("exec", ".", "--", "true")
    assert "last words" in tree.fp("logs", ".")
    tree.fp("vm", "stop", ".")
    tree.fp("dev", "--rm")
    assert (tree / "by-exec").exists() and not data("vm", "ls")["items"]


def test_worktrees_share_a_build_until_a_dependency_changes(tree):
    other = tree.add("other")
    (other / "index.html").write_text("two\n")
    watches = [one.start("dev") for one in (tree, other)]
    try:
        ports = [watch.stdout.readline().rpartition(":")[2].strip() for watch in watches]
        assert [httpx.get(f"http://127.0.0.1:{port}").text for port in ports] == ["one\n", "two\n"]
        other.dev("true")
        (other / "index.html").write_text("three\n")
        until(lambda: httpx.get(f"http://127.0.0.1:{ports[1]}").text == "three\n")
        other.fp("undo", ".")
        until(lambda: httpx.get(f"http://127.0.0.1:{ports[1]}").text == "three\n")
    finally:
        for watch in watches:
            watch.send_signal(signal.SIGINT)
    assert sum(watch.communicate()[1].count("sending the worktree") for watch in watches) == 1

    # A failed build leaves the old machine.
    tree.dev("echo data >/database")
    tree.sh("echo RUN false >>Dockerfile")
    tree.dev("true", code=1)
    assert "Dockerfile has changed" in tree.errors and tree.fp("exec", ".", "--", "cat", "/database") == "data\n"
    tree.sh("git checkout -q Dockerfile; echo flask >requirements.txt")
    tree.dev("[ -e /database ]")
    tree.set(rebuild=["requirements.txt"])
    tree.dev("[ ! -e /database ]")
    assert "requirements.txt has changed" in tree.errors and "gives you the old one" in tree.errors

    # The guest cannot direct a build on this computer.
    tree.dev("echo ADD http://192.0.2.1/ /loot >>Dockerfile")
    tree.dev("true", code=1)
    assert "a program in the machine has changed Dockerfile" in tree.errors


def test_no_work_is_lost_to_a_power_cut_a_new_machine_or_a_new_rule(tree):
    tree.sh("echo RUN echo lock \\>deps.lock >>Dockerfile; echo out >>.git/info/exclude")
    tree.set(rebuild=[])
    tree.dev("seq 100 >new; echo 1 >out; mkdir data; echo rows >data/db")
    tree.fp("vm", "stop", "--force", ".")
    tree.sh("echo data/ >>.gitignore; : >.git/info/exclude")
    assert tree.dev("echo precious >out; echo lock >deps.lock; cat data/db") == "rows\n"
    assert tree.sh("tail -n 1 new; cat out deps.lock") == "100\nprecious\nlock\n"

    for _ in range(2):
        tree.fp("dev", "--fresh", "--", "touch", "generated")
        (tree / "generated").unlink()
    tree.sh("mkdir empty")
    assert type(tree)(tree / "empty").dev("pwd") == "/app/empty\n"


def test_a_machine_gets_nothing_of_other_worktrees_and_nothing_that_git_ignores(tree):
    tree.sh("""echo 'refresh = "cat index.html >>/migrated"' >>forkypig.toml""")
    tree.sh("echo .env >>.gitignore; rm .dockerignore")
    tree.commit()
    other = tree.add("shop/nested")
    tree.sh("echo secret >.env; echo uncommitted >index.html")
    assert tree.dev("cat /migrated; [ ! -e .env -a ! -e .git -a ! -e nested ]") == "uncommitted\n"
    assert other.dev("cat /migrated") == "one\n"
    tree.sh("echo edited >index.html")
    assert tree.dev("cat /migrated") == tree.dev("cat /migrated") == "uncommitted\nedited\n"

    # A later commit continues from the start of an earlier one.
    other.fp("dev", "--rm")
    other.sh("echo two >index.html")
    other.commit()
    assert other.dev("cat /migrated") == "one\ntwo\n"

    tree.dev("sed -i /env/d .gitignore")
    tree.dev("cat .env", code=1)
    assert "so that your .env would be sent" in tree.errors
    tree.sh("git add --intent-to-add .env")
    assert tree.dev("cat .env") == "secret\n"


def test_commands_that_overlap_lose_no_edit(tree):
    running = tree.start("dev", "--", "sh", "-ec", "cp text /old; echo read; read line; sed s/1/guest/ /old >text")
    assert running.stdout.readline() == "read\n"
    tree.sh("sed -i s/9/local/ text; sed -i s/one/two/ index.html")
    tree.dev("sed -i '$athree' index.html")
    running.communicate("\n")
    assert tree.sh("sed -n '1p;9p' text; cat index.html") == "guest\nlocal\ntwo\nthree\n"

    running = tree.start("exec", "-i", ".", "--", "sh", "-c", "echo waiting; read line; echo late >late")
    assert running.stdout.readline() == "waiting\n"
    tree.dev("true")
    running.communicate("\n")

    # The machine follows a worktree that is moved.
    tree.sh("cp -a . ../copy")
    moved = type(tree)(tree.path.rename(tree.path.with_name("moved")))
    assert "has no machine" in type(tree)(tree.path.with_name("copy")).fp("dev", "--rm")
    tree.path.mkdir()
    assert moved.dev("cat late") == "late\n"


def test_only_what_a_command_can_have_read_is_the_base_of_its_changes(tree):
    tree.sh("echo \"host = 'old'\" >a.py")
    script = "cp a.py /a; echo read; read line; tr \"'\" '\"' </a >a.py"
    formatter = tree.start("dev", "--", "sh", "-ec", script)
    assert formatter.stdout.readline() == "read\n"
    tree.sh("sed -i s/old/new/ a.py")
    tree.dev("true")
    assert "conflict  a.py" in formatter.communicate("\n")[1]
    assert tree.sh("cat a.py") == "host = 'new'\n"
    tree.fp("dev", "--ours")

    # A command that runs alone may revert an edit.
    tree.sh("echo unused >>index.html")
    tree.dev("sed -i /unused/d index.html")
    assert tree.sh("cat index.html") == "one\n"

    # So may one that has read the edit, whatever else is running.
    watcher = tree.pausing("true")
    tree.sh("echo unused >>index.html")
    tree.dev("sed -i /unused/d index.html")
    assert tree.sh("cat index.html") == "one\n"
    watcher.communicate()

    # The guest knows of a command that has no client here.
    # Once the edit was read, nobody knows what the writer has seen.
    for reader, code in [("true", 0), ("cat text", 1)]:
        tree.sh("seq 9 >text")
        tree.dev("true")
        script = "cp text /old; echo read; read line; sed s/1/guest/ /old >text"
        running = tree.start("exec", "-i", ".", "--", "sh", "-ec", script)
        assert running.stdout.readline() == "read\n"
        tree.sh("sed -i s/9/local/ text")
        tree.dev(reader)
        running.communicate("\n")
        tree.dev("true", code=code)
        assert tree.sh("sed -n '1p;9p' text") == ("1\nlocal\n" if code else "guest\nlocal\n")

    # Neither does a guest that has booted since.
    tree.fp("vm", "restart", ".")
    tree.dev("true", code=1)
    assert "conflict  text" in tree.errors


def test_a_server_does_not_take_an_edit_back(tree):
    server = "mkfifo /go; old=$(cat text); while read line </go; do echo $old >text; echo >/go; done"
    tree.sh(f"echo 'CMD {server}' >>Dockerfile; echo READY test -p /go >>Dockerfile")
    tree.dev("true")
    tree.sh("echo edit >>text; echo two >index.html")
    tree.dev("echo generated >index.html")
    tree.dev("echo >/go; cat /go", code=1)
    assert "conflict  text" in tree.errors and tree.sh("tail -n 1 text; cat index.html") == "edit\ngenerated\n"


def test_half_of_a_move_is_a_conflict(tree):
    tree.sh("echo '*.bak' >>.gitignore; mkdir dir; echo a >dir/a")
    for script, path in [("mv text t; mv t text.bak", "text"), ("mv dir cache/", "dir")]:
        tree.dev(script, code=1)
        assert f"conflict  {path}" in tree.errors and tree.sh("cat dir/a; tail -n 1 text") == "a\n9\n"
        tree.fp("dev", "--ours")

    tree.dev("sed -i.bak s/1/one/ text")
    tree.dev("mv text moved; mv dir cache/old-dir; rm -r cache/old-dir")
    assert tree.sh("head -n 1 moved; [ ! -e text -a ! -e dir/a ]") == "one\n"
    tree.fp("dev", "--theirs", "--", "mv", "moved", "moved.bak")
    assert not (tree / "moved").exists()


def test_what_the_start_and_refresh_write_comes_back(tree):
    tree.sh("echo 'CMD echo started >by-start; sleep 600' >>Dockerfile; echo READY test -s by-start >>Dockerfile")
    tree.set(refresh="cp index.html by-refresh")
    tree.commit()
    tree.fp("dev", "--fresh")
    assert tree.sh("cat by-start by-refresh") == "started\none\n"

    watch = tree.start("dev")
    try:
        watch.stdout.readline()
        tree.sh("echo two >index.html")
        until(lambda: (tree / "by-refresh").read_text() == "two\n")
    finally:
        watch.send_signal(signal.SIGINT)
        watch.communicate()


def test_a_command_after_a_failed_refresh_runs_but_fails(tree):
    tree.set(refresh="grep -qv typo index.html")
    tree.dev("true")
    tree.sh("echo typo >index.html")
    assert tree.dev("echo ran", code=1) == "ran\n" and "outdated code" in tree.errors
    tree.dev("exit 7", code=7)
    tree.sh("echo fixed >index.html")
    tree.dev("true")


def test_the_machine_follows_changed_permissions(tree):
    tree.dev("true")
    for mode in ["600", "644"]:
        tree.sh(f"chmod {mode} text")
        assert tree.dev("stat -c %a text") == f"{mode}\n"


def test_many_files_cost_few_flushes(tree):
    flushes = "awk '$3 == \"vda\" { print $19 }' /proc/diskstats"
    before = int(tree.dev(flushes))
    tree.sh("mkdir many; for n in $(seq 400); do echo $n >many/$n; done")
    assert int(tree.dev(flushes)) - before < 40


def test_an_undo_keeps_what_requests_have_stored(tree):
    tree.dev("mkdir cgi-bin; printf '#!/bin/sh\\necho row >/database; echo\\n' >cgi-bin/add; chmod +x cgi-bin/add")
    watch = tree.start("dev")
    httpx.get(f"http://127.0.0.1:{watch.stdout.readline().rpartition(':')[2].strip()}/cgi-bin/add")
    try:
        tree.fp("exec", ".", "--", "sh", "-c", "echo first >>/database")
        tree.dev("echo second >>/database")
        tree.fp("undo", ".", "2")
        assert tree.dev("cat /database") == "row\n"
    finally:
        watch.send_signal(signal.SIGINT)
        watch.communicate()


def test_a_machine_expires_only_without_work(tree):
    def expire():
        """Returns the machines after the end of the lifetime."""
        [vm] = data("vm", "ls")["items"]
        tree.fp("keep", "vm", vm["name"], "--ttl", "2s")
        ends = [vm.get("expiresAt") for vm in data("vm", "ls")["items"]]
        until(lambda: not any(vm.get("expiresAt") in ends for vm in data("vm", "ls")["items"]))
        return data("vm", "ls")["items"]

    # A server writes by itself, after the last sync.
    tree.dev("mkfifo /go; (read line </go; echo upload >upload; echo >/go) >/dev/null 2>&1 &")
    tree.fp("exec", ".", "--", "sh", "-c", "echo >/go; cat /go")
    tree.fp("vm", "suspend", ".")
    assert expire()

    # Nobody can ask a stopped guest.
    tree.fp("vm", "stop", ".")
    assert expire()

    tree.dev("echo ignored >cache/new")
    assert (tree / "upload").exists()

    # The user's own decision stays.
    tree.fp("keep", "vm", data("vm", "ls")["items"][0]["name"], "--forever")
    tree.dev("true")
    assert not data("vm", "ls")["items"][0].get("expiresAt")
    tree.fp("vm", "suspend", ".")
    assert not expire()


def test_ignore_rules_hide_no_work(tree):
    tree.sh("mkdir dist sub; echo v1 >dist/app.js; echo dist/ >>.gitignore; git add -f dist")
    tree.sh("echo '*.csv' >sub/.gitignore")
    tree.dev("rm -r dist; echo results >sub/r.csv")
    tree.dev("mkdir dist; echo v2 >dist/app.js")
    tree.sh(": >sub/.gitignore")
    tree.dev("true")
    assert tree.sh("cat dist/app.js sub/r.csv") == "v2\nresults\n"

    tree.sh("echo out/ >>.gitignore")
    tree.dev("mkdir out; echo 1 >out/a")
    tree.sh("mkdir out; echo 1 >out/a; git add -f out")
    tree.dev("rm -r out")
    tree.dev("mkdir out; echo 2 >out/a")
    assert tree.sh("cat out/a") == "2\n"

    # The pattern `cache/` does not match a link.
    tree.sh("ln -s ../shared cache")
    tree.dev("true", code=1)
    assert "files that only the machine has" in tree.errors
    tree.sh("rm cache; echo private >text; chmod 600 text")
    tree.dev("cat cache/old >>text")
    assert tree.sh("stat -c %a text; cat text") == "600\nprivate\nkept\n"

    tree.sh("echo index.html >>.gitignore; git rm -q --cached index.html")
    tree.dev("echo precious >>index.html")
    tree.sh("sed -i /index/d .gitignore")
    assert tree.fp("dev", "--theirs", "--", "cat", "index.html") == "one\nprecious\n"


def test_a_build_is_never_stale_and_shares_no_private_file(tree):
    for instruction, rebuild in [("COPY . /srv", None), ("RUN mkdir -p /srv && cp index.html /srv", ["index.html"])]:
        (tree / "Dockerfile").write_text(DOCKERFILE + instruction)
        tree.set(rebuild=rebuild)
        for text in ["one", "two"]:
            tree.sh(f"echo {text} >index.html")
            assert tree.dev("cat /srv/index.html") == f"{text}\n"

    tree.set(rebuild=None)
    tree.dev("true", code=2)
    assert "rebuild = [" in tree.errors

    (tree / "Dockerfile").write_text(DOCKERFILE)
    tree.sh("""echo 'refresh = "cat index.html >>/migrated"' >>forkypig.toml; echo secret >.env""")
    tree.dev("true")
    tree.sh("echo .env >>.gitignore")
    tree.commit()
    tree.sh("git update-index --skip-worktree index.html; echo private >index.html")
    tree.fp("dev", "--fresh")
    other = tree.add("other")
    other.sh("echo own >.env")
    assert other.dev("cat /migrated; [ ! -e .env ]") == "two\n"

    other.sh("git update-index --add --cacheinfo 160000,$(git rev-parse HEAD),lib")
    other.sh("git config -f .gitmodules submodule.lib.path lib; mkdir lib; echo unseen >lib/file")
    other.dev("true", code=1)
    assert "git submodule update --init" in other.errors


def test_what_a_build_does_to_the_worktrees_files_is_not_undone_in_silence(tree):
    (tree / "Dockerfile").write_text(DOCKERFILE + "RUN chmod +x start && echo built >>text\n")
    (tree / "start").write_text("#!/bin/sh\necho started\n")
    tree.set(rebuild=[])
    tree.dev("./start", code=1)
    assert "chmod +x start" in tree.errors
    tree.sh("chmod +x start")
    assert tree.dev("./start") == "started\n" and "1 of your files, such as text" in tree.errors


def test_theirs_says_what_it_discards(tree):
    running = tree.pausing("sed -i s/5/guest/ text; rm index.html; echo also >also")
    tree.sh("sed -i s/5/local/ text; echo local >index.html")
    running.communicate()
    tree.fp("dev", "--theirs")
    assert [line.split()[1] for line in tree.errors.splitlines() if "discarded" in line] == ["index.html", "text"]


@pytest.mark.parametrize("start", [DOCKERFILE.partition("COPY")[0], DOCKERFILE], ids=["without_copy", "with_copy"])
def test_the_files_belong_to_the_user_of_a_dockerfile(tree, start):
    (tree / "Dockerfile").write_text(start.replace("mkdir cache", "mkdir cache src") + "USER 1000:100\n")
    tree.sh("mkdir src; echo a >src/a")
    assert tree.dev("echo b >>src/a; touch src/new; stat -c %u:%g text src") == "1000:100\n1000:100\n"


def test_a_command_does_not_bring_back_a_slower_ones_write_over_an_edit(tree):
    script = """cp text /old; echo read; read line
        sed s/1/guest/ /old >text; echo guest >new; echo one >index.html; echo written; read line"""
    slow = tree.start("dev", "--", "sh", "-ec", script)
    assert slow.stdout.readline() == "read\n"
    tree.sh("sed -i s/9/local/ text; echo my notes >new; rm index.html")
    second = tree.pausing("true")
    print(file=slow.stdin, flush=True)
    assert slow.stdout.readline() == "written\n"
    assert second.communicate()[1].count("conflict  ") == 2
    assert tree.sh("tail -n 1 text; cat new; [ ! -e index.html ]") == "local\nmy notes\n"

    assert "conflict  new" in slow.communicate("\n")[1]
    tree.fp("dev", "--ours")
    assert tree.sh("tail -n 1 text; cat new") == "local\nmy notes\n"


def test_a_command_deletes_no_file_that_was_created_while_it_ran(tree):
    tree.sh("mkdir src; echo a >src/a")
    slow = tree.start("dev", "--", "sh", "-ec", "cp -r src /old; echo read; read line; rm -r src; cp -r /old src")
    assert slow.stdout.readline() == "read\n"
    tree.sh("echo notes >src/new")
    tree.dev("true")
    assert "conflict  src/new" in slow.communicate("\n")[1] and tree.sh("cat src/new") == "notes\n"


def test_the_copy_of_a_directory_has_its_ignored_files(tree):
    (tree / "Dockerfile").write_text(DOCKERFILE + "COPY conf /etc/conf\n")
    tree.sh("mkdir conf; touch conf/shared; echo conf/local >>.gitignore")
    for text in ["one", "two"]:
        tree.sh(f"echo {text} >conf/local")
        assert tree.dev("cat /etc/conf/local") == f"{text}\n"


def test_hard_links_and_mounts_hide_no_write(tree):
    tree.dev("ln text /link")
    tree.dev("echo outside >>/link")
    assert tree.sh("tail -n 1 text") == "outside\n"

    tree.sh("mkdir out; echo kept >out/a")
    tree.dev("mount -t tmpfs none cache; touch cache/ignored")
    tree.dev("mount -t tmpfs none out; touch out/b", code=1)
    assert "out: a mount cannot be synced" in tree.errors
    tree.fp("exec", ".", "--", "umount", "/app/out")
    assert tree.dev("cat out/a") == tree.sh("cat out/a") == "kept\n"


def test_a_write_to_an_open_mapping_comes_back_before_a_deletion(tree):
    (tree / "Dockerfile").write_text(f"FROM docker-archive:{IMAGES}/python.tar\nWORKDIR /app\n")
    (tree / "mapped").write_text("aaaa")
    (tree / "server.py").write_text("""import mmap, time
with open("mapped", "r+b") as file:
    data = mmap.mmap(file.fileno(), 4)
    open("/go").read()
    data[:] = b"bbbb"
    open("/go", "w").close()
    time.sleep(600)""")
    tree.dev("mkfifo /go; python3 server.py >/dev/null 2>&1 &")
    tree.dev("echo >/go; cat /go")
    tree.fp("dev", "--rm")
    assert tree.sh("cat mapped") == "bbbb"


def test_an_undo_between_two_execs_leaves_the_worktree_alone(tree):
    def execute(*scripts):
        for script in scripts:
            tree.fp("exec", ".", "--", "sh", "-ec", f"cd /app; {script}")

    tree.sh("mkdir dir; echo a >dir/a")
    tree.dev("true")
    execute("mkdir new; touch draft new/draft; echo first >>text; rm index.html",
            "rm -r draft new; sed -i /first/d text; echo two >index.html")
    tree.dev("true")
    tree.commit()
    tree.fp("undo", ".", "2")
    assert tree.fp("cp", ".:/app/text", "-").endswith("first\n")

    # Work after the undo comes back, even if its files are old, and the machine has slept since.
    execute("touch later; mv dir moved")
    tree.fp("vm", "suspend", ".")
    assert tree.dev("[ ! -e draft ]; cat index.html") == "two\n"
    assert tree.sh("git status --short") == " D dir/a\n?? later\n?? moved/\n"

    # So does a step that has never come back, after a redo.
    execute("touch first", "touch second")
    tree.fp("undo", ".")
    tree.fp("dev", "--ours")
    tree.fp("undo", ".", "--redo")
    tree.dev("true")
    assert (tree / "second").exists()

    # The user can ask for the old versions.
    tree.dev("echo results >results")
    tree.dev("rm results")
    tree.fp("undo", ".")
    tree.fp("dev", "--theirs")
    assert tree.sh("cat results") == "results\n"


def test_an_undo_tells_old_from_new_work_in_a_new_directory(tree):
    tree.dev("mkdir -p new/deep; echo old >new/deep/old; echo reverted >>text")
    tree.sh("git checkout -q text")
    tree.dev("touch /other")
    tree.fp("undo", ".")
    tree.fp("exec", ".", "--", "sh", "-c", "echo work >/app/new/deep/work")
    tree.dev("true")
    assert tree.sh("cat new/deep/work; git status --short") == "work\n?? new/\n"

    # A file with both cannot be taken apart.
    tree.dev("echo reverted >>text")
    tree.sh("git checkout -q text")
    tree.dev("rm -f /other")
    tree.fp("undo", ".")
    tree.fp("exec", ".", "--", "sh", "-c", "echo work >>/app/text")
    tree.dev("true", code=1)
    assert "before its undo: text" in tree.errors and tree.sh("git status --short") == "?? new/\n"


def test_a_boot_does_not_hide_an_undo(tree):
    def execute(script):
        tree.fp("exec", ".", "--", "sh", "-ec", f"cd /app; {script}")

    tree.sh("mkdir dir; echo a >dir/a")
    tree.dev("true")
    execute("cp text /text; echo draft >text; rm index.html")
    execute("cp /text text; seq 77 >index.html")
    tree.dev("true")
    tree.commit()
    tree.fp("undo", ".", "2")
    execute("touch later")
    for _ in range(2):
        tree.fp("vm", "restart", ".")
        tree.dev("true", code=1)
        assert "before its undo: index.html, later, text" in tree.errors and tree.sh("git status --short") == ""
    tree.fp("dev", "--ours")
    assert tree.sh("git status --short") == ""

    # Without an undo, all is new work.
    tree.dev("true")
    execute("mv dir moved; rm text")
    tree.fp("vm", "restart", ".")
    tree.dev("true")
    assert tree.sh("git status --short") == " D dir/a\n D text\n?? moved/\n"


def test_the_entry_point_gets_its_stop_signal(tree):
    (tree / "server.sh").write_text("trap 'echo saved >>/database; exit' INT; touch /up; while :; do sleep 1; done")
    (tree / "server.py").write_text("""import signal, time
signal.signal(signal.SIGTERM, lambda *_: None)
try:
    open("/up", "w")
    time.sleep(600)
except KeyboardInterrupt:
    open("/database", "a").write("saved\\n")""")
    python = f"FROM docker-archive:{IMAGES}/python.tar\nWORKDIR /app\n"
    for start, command in [(DOCKERFILE, '["sh", "server.sh"]'), (python, '["python3", "server.py"]')]:
        (tree / "Dockerfile").write_text(f"{start}STOPSIGNAL SIGINT\nCMD {command}\nREADY test -e /up\n")
        tree.dev("true")
        tree.fp("vm", "restart", ".")
        assert tree.dev("cat /database") == "saved\n"


def test_an_entry_point_that_has_ended_is_named_and_started_again(tree):
    (tree / "httpd").write_text("""#!/bin/sh
        echo "$(grep -c a.b=c /proc/$$/environ) $(cat index.html)" >>/starts
        sleep 600 & echo $! >/child; read line </go; exit 3""")
    tree.sh("chmod +x httpd; echo 'ENV PATH=/app:$PATH a.b=c' >>Dockerfile")
    tree.sh("sed -i '/^WORKDIR/iRUN mkfifo /go' Dockerfile")
    tree.sh("""echo 'CMD ["httpd"]' >>Dockerfile; echo READY test -s /child >>Dockerfile""")
    child = tree.dev("cat /child; rm /child; echo >/go").strip()
    until(lambda: tree.dev("true") or "entry point has ended with exit code 3" in tree.errors)

    assert tree.fp("dev", "--restart", "--", "sh", "-ec", f"! kill -0 {child}; wc -l </starts") == "2\n"
    assert "has ended" not in tree.errors
    tree.dev("echo >/go")
    tree.sh("echo two >index.html")
    until(lambda: tree.dev("tail -n 1 /starts") == "1 two\n")


def test_a_deleted_file_leaves_no_copy_in_the_machine(tree):
    copies = "cat /var/lib/forkypig/mirror/texts | tr -d '\\0' | grep -c password || true"
    tree.sh("echo password one >one; echo password two >two")
    assert tree.dev(copies) == "2\n"
    tree.sh("rm one")
    running = tree.pausing("true")
    tree.sh("echo harmless >two")
    assert tree.dev(copies) == "1\n"
    running.communicate()
    assert tree.dev(copies) == "0\n"


def test_a_missing_file_gets_an_example(tree):
    (tree / "forkypig.toml").unlink()
    tree.dev("true", code=2)
    assert 'build = "Dockerfile"' in tree.errors
