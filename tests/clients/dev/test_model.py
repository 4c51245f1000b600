"""Random edits on both sides, changes of branch and of dependencies, undos and interruptions.

The model is a plain directory in which all edits are made too, so it is what the user would have without a machine. The
database is a file in a volume, and no row that a command has added to it may be missing.
FP_DEV_STEPS and FP_DEV_SEED choose the run.
"""

import os
import random
import signal

from conftest import DOCKERFILE, Worktree

ACTIONS = ["local", "local", "command", "command", "branch", "undo", "interrupt", "kill", "rebuild"]
NAMES = ["a", "b", "a/b", "a/c", "b/a/c", "with space", "d/e/f"]
LISTING = r"""find w ! -type d | sort | while read -r path; do
    if [ -L "$path" ]; then echo "$path -> $(readlink "$path")"; else
        echo "$path $(stat -c %A "$path" | cut -c4) $(cat "$path")"; fi
done"""


def edit(chance, top):
    """Returns a script that changes something below w/TOP."""
    one, other = (f"w/{top}/{name}" for name in chance.sample(NAMES, 2))

    def room(path):
        above = [path.rsplit("/", count)[0] for count in (2, 1) if count < path.count("/") - 1]
        removals = "".join(f"[ -d '{part}' ] || rm -f '{part}'; " for part in above)
        return removals + f"mkdir -p '{path.rsplit('/', 1)[0]}'"

    return chance.choice([
        f"{room(one)}; rm -rf '{one}'; echo {chance.randrange(4)} >'{one}'",
        f"{room(one)}; rm -rf '{one}'; echo {chance.randrange(4)} >'{one}'",
        f"[ ! -f '{one}' ] || echo {chance.randrange(4)} >>'{one}'",
        f"[ ! -f '{one}' ] || chmod {chance.choice('+-')}x '{one}'",
        f"rm -rf '{one}' 2>/dev/null || true",
        f"{room(one)}; rm -rf '{one}'; ln -s missing{chance.randrange(2)} '{one}'",
        f"[ ! -e '{one}' ] || {{ mv '{one}' w/moved; {room(other)}; rm -rf '{other}'; mv w/moved '{other}'; }}",
    ])


def rebuild(tree, chance, script, version):
    """Changes a dependency. At a random line of the replacement, saves more changes, and perhaps kills the client."""
    tree.sh(f"echo draft {version} >deps")
    replacing = tree.start("dev", "--", "true")
    moment = chance.choice(["COPY deps", "sending the worktree", "shutting", "carrying over", "is replaced"])
    assert any(moment in line for line in replacing.stderr)
    tree.sh(f"{script}\necho {version} >deps")
    is_killed = chance.random() < 0.5
    print(moment, is_killed)
    if is_killed:
        replacing.kill()
    errors = replacing.communicate()[1]
    assert is_killed or replacing.returncode == 0, errors


def test_both_trees_equal_the_model(tree, tmp_path):
    chance = random.Random(os.environ.get("FP_DEV_SEED", "1"))
    tree.sh("mkdir -p w; echo >w/kept; echo 0 >deps; echo deps >>.gitignore")
    install = "VOLUME /data\nCOPY deps .\nRUN cp deps /installed\nCOPY . ."
    (tree / "Dockerfile").write_text(DOCKERFILE.replace("COPY . .", install))
    tree.set(keep=None)
    tree.commit()
    tree.sh(f"git branch other; cp -a . {tmp_path}/model")
    model = Worktree(tmp_path / "model")
    tree.dev("touch /data/rows")
    rows = ""

    for step in range(int(os.environ.get("FP_DEV_STEPS", "40"))):
        action = chance.choice(ACTIONS)
        here, there = chance.sample("xy", 2)
        script = "\n".join(edit(chance, there) for _ in range(3))
        print(step, action, script, sep="\n")

        if action == "local":
            tree.sh(script)
        elif action == "command":
            tree.dev(f"{script}\necho {step} >>/data/rows")
            rows += f"{step}\n"
        elif action == "rebuild":
            rebuild(tree, chance, script, step)
            assert tree.dev("cat /installed /data/rows") == f"{step}\n{rows}"
        elif action == "branch":
            script = f"git checkout -q {chance.choice(['main', 'other'])}"
            tree.commit()
            model.commit()
            tree.sh(script)
        elif action == "undo":
            script = "true"
            tree.dev(script)
            tree.start("undo", ".", str(chance.randint(1, 4))).communicate()
            kept = tree.dev("cat /data/rows 2>/dev/null || true")
            assert rows.startswith(kept)
            rows = tree.dev("touch /data/rows; cat /data/rows")
        else:
            running = tree.pausing(script)
            meanwhile = edit(chance, here)
            print(meanwhile)
            tree.sh(meanwhile)
            model.sh(meanwhile)
            running.send_signal(signal.SIGINT if action == "interrupt" else signal.SIGKILL)
            running.wait()
        model.sh(script)

        if action == "kill" or chance.random() < 0.5:
            assert tree.dev(LISTING).splitlines() == model.sh(f"export LC_ALL=C; {LISTING}").splitlines()
        assert tree.sh(LISTING) == model.sh(LISTING)
    assert tree.dev("cat /data/rows") == rows
