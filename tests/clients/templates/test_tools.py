"""Templates share the installation of their tools. The images have a small package manager that needs no network."""

from concurrent.futures import ThreadPoolExecutor

from e2b import Sandbox

BASE = r"""
mkdir -p root usr/bin usr/local/lib etc/apt var/lib/dpkg opt/gone/deep opt/moved/deep opt/replaced
ln -s usr/bin bin
cp "$(command -v busybox)" /bin/bash /sbin/setcap /sbin/getcap usr/bin/
cp --parents $(ldd /bin/bash /sbin/setcap | grep -o '/[^ ]*\.so[^ ]*' | sort -u) .
echo root:x:0:0::/root:/bin/bash >etc/passwd
echo base | tee var/lib/dpkg/status opt/gone/deep/file opt/moved/deep/file opt/linked opt/mode usr/local/lib/base

cat >usr/bin/apt-get <<'END'
#!/bin/busybox sh
set -e
[ "$1" = install ] || exit 0
[ ! -e /etc/apt/hook ] || . /etc/apt/hook
echo "$6" >>/var/lib/dpkg/status
case $6 in
    sudo) programs='sudo curl git ss pgrep' ;;
    jq) programs='jq less ping ssh sshd socat fusermount3 iptables nft' ;;
esac
cd /usr/bin
for program in $programs; do echo "echo $program" >$program; done
chmod 755 $programs
[ "$6" = jq ] || exit 0

chmod 4755 sudo
setcap cap_net_raw+ep ping
echo tools >>/etc/tools.conf
cd /opt
rm -r gone replaced
mv moved renamed
ln linked second
ln -s "$(printf %0200d 1)" replaced
echo long >"$(printf %0200d 1)"
chown 3000000:71 mode
chmod 2750 mode
mkfifo pipe
mknod null c 1 3
END
chmod 755 usr/bin/apt-get
"""
DESCRIBE = """cd /; getcap usr/bin/ping; busybox grep . opt/replaced opt/second var/lib/dpkg/status etc/tools.conf
busybox find opt usr/bin usr/local code | busybox sort | busybox xargs busybox stat -c '%N %F %a %u:%g %h %t:%T'"""


def file(path, text):
    return f"mkdir -p $(dirname {path}); echo '{text}' >{path}"


def output(template, command):
    with Sandbox.create(template) as box:
        return box.commands.run(command, user="root").stdout


def installed(log):
    """The first package of each call of the package manager."""
    return [line.split()[1] for line in log if line.startswith("installing ")]


def has_warning(log):
    return any("the next build tries again" in line for line in log)


def build_all(build, recipes):
    with ThreadPoolExecutor(len(recipes)) as pool:
        return list(pool.map(build, recipes.values(), recipes))


def test_simultaneous_builds_download_and_install_once(images, build):
    def task(number):
        return images.push(f"task-{number}", BASE + file("crowd", ""), file("usr/local/env", number % 2),
                           file("code/task", number))

    logs = build_all(build, {f"task-{number}": task(number) for number in range(4)})
    assert installed(sum(logs, [])) == ["sudo", "jq"]
    assert not installed(build(task(4), "task-4", skip_cache=True))
    assert set(images.downloads.values()) == {1}
    for number in 3, 4:
        words = output(f"task-{number}", "echo $(git) $(</usr/local/env) $(</code/task)")
        assert words == f"git {number % 2} {number}\n"


def test_the_result_equals_an_installation_on_the_whole_image(images, build):
    task = file("opt/task", "own")
    build(images.push("below", BASE, task), "below")
    steps = "busybox mv /manager /bin/apt-get; apt-get install . . . . sudo; apt-get install . . . . jq"
    log = build(images.push("above", BASE + "mv usr/bin/apt-get manager", task).run_cmd(steps, user="root"), "above")
    assert any("no known package manager, and lacks sudo" in line for line in log)

    description = output("below", DESCRIBE)
    assert "cap_net_raw=ep" in description and description == output("above", DESCRIBE)


def test_the_tools_go_above_a_layer_that_interferes(images, build):
    base = BASE + file("interfering", "")
    for name, path, text in [("collides", "/etc/tools.conf", "own\ntools\n"),
                             ("packages", "/var/lib/dpkg/status", "own\nsudo\njq\n")]:
        layers = [base, file(f".{path}", "own")]
        assert installed(build(images.push(name, *layers, file("task", 1)), name))
        assert not installed(build(images.push(name, *layers, file("task", 2)), name))
        assert output(name, f"busybox cat {path}") == text


def test_a_failed_installation_is_tried_again_and_layers_stay_shared(images, build):
    def task(number):
        hook = file("etc/apt/hook", "[ $6 = sudo ] || [ $(nproc) = 2 ]")
        return images.push(f"retry-{number}", BASE, hook, file("env", ""), file("task", number))

    logs = build_all(build, {f"retry-{number}": task(number) for number in range(2)})
    assert all(map(has_warning, logs)) and installed(sum(logs, [])).count("jq") == 1

    log = build(task(2), "retry")
    assert has_warning(log) and installed(log) == ["jq"]
    assert output("retry", "git; type -t jq || true") == "git\n"
    assert set(images.downloads.values()) == {1}

    assert not has_warning(build(task(2), "retry", cpu_count=2))
    assert output("retry", "git; jq") == "git\njq\n"
