import os
from pathlib import Path

import httpx
import pytest
from e2b import BuildException, Sandbox, SandboxException, Template, wait_for_file
from support import URL, data, fp, new_key, until


def output(template, command):
    with Sandbox.create(template) as box:
        return box.commands.run(command).stdout.split()


def test_steps_keep_their_memory_and_are_cached(image, build, tmp_path):
    (tmp_path / "src/deep").mkdir(parents=True)
    (tmp_path / "src/deep/a b").write_text("one\n")
    (tmp_path / "tool").write_text("echo tool")

    def recipe():
        return (image().run_cmd("echo first; echo kept >/dev/shm/memory").copy("src/*", "code")
                .copy("tool", "/usr/bin/renamed", user="root", mode=0o755).set_envs({"A": "x", "B": "$A'$(y)\\z"})
                .set_user("ann").set_workdir("/app").run_cmd("echo second")
                .set_start_cmd("echo $$ >pid; busybox sleep 999", wait_for_file("pid")))

    check = "kill -0 $(<pid) && echo $USER $PWD $B $(</dev/shm/memory) $(<~user/code/deep/'a b') $(renamed)"
    assert {"first", "second"} <= set(build(recipe(), "app"))
    assert output("app", check) == ["ann", "/app", "x'$(y)\\z", "kept", "one", "tool"]
    fp("snapshot", "ready", "app", "-n", "1")
    (tmp_path / "src/deep/a b").write_text("two\n")
    log = build(recipe(), "app")
    assert "first" not in log and "second" in log and "Skipping upload of 'tool', already cached" in log
    assert output("app", check)[3:5] == ["kept", "two"]
    until(lambda: data("snapshot", "show", "app")["ready"] == 2)

    build(Template().from_template("app").run_cmd("busybox rm pid"), "larger", memory_mb=320, cpu_count=2)
    assert output("larger", "kill -0 $(<pid) && echo $USER $A $(busybox nproc)") == ["ann", "x", "2"]


def test_a_template_serves_all_sizes_up_to_its_maxima(image, build, key):
    build(image(), "generous")
    with Sandbox.create("generous", cpu_count=2, memory_mb=2048) as box:
        seen = box.commands.run("busybox nproc; busybox grep MemTotal /proc/meminfo").stdout.split()
        assert seen[0] == "2" and int(seen[2]) > 1900 << 10

    build(Template().from_template("generous"), "narrow", max_cpu_count=2, max_memory_mb=512)
    shown = httpx.get(f"{URL}/templates/narrow", headers={"x-api-key": key}).json()
    assert (shown["maxCpuCount"], shown["maxMemoryMB"]) == (2, 512)
    with pytest.raises(SandboxException, match="maximum is 512.*max_memory_mb"):
        Sandbox.create("narrow", memory_mb=1024)
    with pytest.raises(BuildException, match="maximum is 128"):
        build(image(), "impossible", max_memory_mb=128)


def test_names_of_templates_ignore_case(image, build, key):
    build(image(), "Mixed:V1")
    with httpx.Client(base_url=f"{URL}/templates", headers={"x-api-key": key}, timeout=60) as api:
        assert api.get("/aliases/MIXED").json()["templateID"] == "mixed"
        assert api.get("/MIXED/files/abc").json()["present"] is False
        assert api.patch("/MIXED", json={"public": False}).json()["names"] == ["admin/mixed"]


def test_the_images_user_and_folder_are_the_defaults(image, build):
    build(image("web"), "web")
    assert output("web", "echo $USER $PWD $PATH") == ["web", "/srv", "/opt/bin:/usr/bin"]
    build(image(), "plain")
    assert "again" in build(Template().from_template("plain").run_cmd("echo again"), "plain", skip_cache=True)
    assert output("plain", "echo $USER $PWD") == ["user", "/home/user"]


def test_variables_are_expanded_in_all_steps(image, build, tmp_path):
    (tmp_path / "file").write_text("text")
    recipe = (image().set_envs({"WHO": "ann", "APP": "/srv/app", "TOOLS": "$HOME/bin:$UNSET"})
              .set_user("$WHO").set_workdir("${APP}/src").copy("file", "$APP/copy", user="$WHO"))
    assert "warning: the variable UNSET is not set" in build(recipe, "expanded")
    said = output("expanded", "echo $USER $PWD $TOOLS; busybox stat -c %U /srv/app/copy")
    assert said == ["ann", "/srv/app/src", "/root/bin:", "ann"]


def test_a_copy_leaves_existing_folders_alone(image, build, tmp_path):
    for folder in "tmp", "etc", "bin", "new/deep":
        (tmp_path / "root" / folder).mkdir(parents=True)
        (tmp_path / "root" / folder / "a.txt").write_text("text")
    build(image().copy("root", "/", mode=0o700).copy("root/**/*.txt", "/opt/"), "merged")
    said = output("merged", "busybox stat -c %U:%a /tmp /etc /bin /usr/bin /usr/bin/a.txt /new /opt/new/deep")
    assert said == ["root:1777", "root:755", "root:777", "root:755", "user:700", "user:700", "user:755"]


def test_the_machine_is_finalized_as_at_e2b(image, build):
    files = "/home/user/own /code/own /usr/local/own"
    settings = "echo vm.max_map_count=262144 >/etc/sysctl.conf; echo export FROM_RC=yes >/home/user/.bashrc"
    build(image().run_cmd(f"busybox mkdir -p /usr/local; busybox touch {files}; {settings}", user="root"), "final")
    build(Template().from_template("final"), "booted", memory_mb=320)

    limits = "$(</proc/sys/fs/inotify/max_user_watches) $(</proc/sys/vm/max_map_count)"
    for name in "final", "booted":
        said = output(name, f"echo | busybox tee {files} && . /.e2b && echo $TEMPLATE_ID $FROM_RC $SHELL {limits}")
        assert said == [name, "yes", "/bin/bash", "65536", "262144"]

    assert "\nfpbuild-" not in fp("image", "ls") and "\nfpbuild-" in fp("image", "ls", "--all")
    assert "fpbuild-" not in fp("snapshot", "ls") and '"name": "fpbuild-' in fp("snapshot", "ls", "-o", "json")


def test_the_requested_space_is_free_after_the_steps(image, build):
    build(image().run_cmd("busybox fallocate -l 4G big"), "roomy", min_free_disk_mb=9000)
    build(Template().from_template("roomy"), "roomier", min_free_disk_mb=90000)
    for name, least in ("roomy", 9000), ("roomier", 90000):
        assert least <= int(output(name, "busybox df -m /")[-3]) < least * 1.1


def test_tags_lists_sharing_and_deletion(image, build, key):
    build(image(), "my_api:v1.0", tags=["old"])
    first = Template.assign_tags("my_api:v1.0", ["default", "latest"]).build_id
    Template.remove_tags("my_api", "old")
    assert sorted(one.tag for one in Template.get_tags("my_api")) == ["default", "latest", "v1.0"]
    assert [Template.exists(f"my_api{tag}") for tag in ["", ":default", ":old"]] == [True, True, False]
    assert "my_api" in [one.template_id for one in Template.list().next_items()]
    with Sandbox.create(f"my_api:{first}") as box:
        assert box.create_snapshot(name="my_api:saved").snapshot_id == "my_api:saved"
    fp("template", "tag", "my_api:saved", "my_api:v2")
    assert Sandbox.delete_snapshot("my_api:saved")
    assert [one.names for one in Sandbox.list_snapshots(name="my_api").next_items()] == [["my_api:v2"]]

    other = new_key("bob")
    assert not Template.exists("my_api", api_key=other)
    assert httpx.get(f"{URL}/templates/my_api/builds/{first}/status", headers={"X-API-Key": other}).status_code == 404
    httpx.patch(f"{URL}/v2/templates/my_api", headers={"X-API-Key": key}, json={"public": True}).raise_for_status()
    assert Template.exists("admin/my_api", api_key=other)
    fp("template", "rm", "my_api")
    assert "my_api" not in fp("template", "ls")


def test_failures_name_their_cause(image, build, capsys):
    for recipe, words in [(image(password="wrong"), "denies access"), (image("none"), "no such image"),
                          (Template().from_template("none"), "does not exist"),
                          (image().run_cmd("exit 3"), "'exit 3': exit status 3"),
                          (image().run_cmd("true", user="nobody1"), "invalid username: 'nobody1'"),
                          (image().set_start_cmd("exit 4", "false"), "start command ended with exit code 4")]:
        with pytest.raises(BuildException, match=words):
            build(recipe, "broken")
    assert not Template.exists("broken")
    fp("limit", "set", "poor", "--egress", "all")
    fp("quota", "set", "poor", "--memory", "128M")
    with pytest.raises(BuildException, match="quota of owner"):
        build(image(), "broken", api_key=new_key("poor"))
    with pytest.raises(BuildException, match="cannot be reached"):
        build(image(), "broken", api_key=new_key("closed"))
    assert "refused (limit of the owner: egress public)" in capsys.readouterr().out


def works_in(process, folder):
    try:
        return process.stat().st_uid == folder.stat().st_uid and (process / "fd/4").readlink() == folder.resolve()
    except (FileNotFoundError, ProcessLookupError):
        return False  # Another process of this host has just ended.


def test_a_build_has_no_privileges_and_can_be_cancelled(image):
    info = Template.build_in_background(image().run_cmd("echo asleep; busybox sleep 600"), "slow", cpu_count=1,
                                        memory_mb=256)
    until(lambda: "\nasleep" in fp("template", "logs", info.build_id))
    [folder] = Path(os.environ["FP_DATA_DIR"]).parent.glob("*/builds/work/*")
    [worker] = [one for one in Path("/proc").glob("[0-9]*") if works_in(one, folder)]
    assert worker.stat().st_uid != 0
    assert (worker / "ns/net").readlink() != Path("/proc/self/ns/net").readlink()
    fp("template", "cancel", info.build_id)
    assert Template.get_build_status(info).reason.message == "the build was cancelled"
    until(lambda: not worker.exists() and not folder.exists())


def test_an_upload_needs_its_own_url_and_must_be_an_archive(key):
    api = httpx.Client(base_url=URL, headers={"X-API-Key": key}, timeout=60)
    created = api.post("/v3/templates", json={"name": "raw", "cpuCount": 1, "memoryMB": 256}).json()
    path = f"/templates/raw/builds/{created['buildID']}"
    url = api.get("/templates/raw/files/abc").json()["url"]
    assert httpx.put(url.replace("archive=abc", "archive=abd"), content=b"").status_code == 401
    assert api.get("/templates/raw/files/a.b").status_code == 400
    httpx.put(url, content=b"no archive" * 5_000_000, timeout=60).raise_for_status()
    api.post(f"/v2{path}", json={
        "fromImage": f"{os.environ['FP_REGISTRY']}/small",
        "fromImageRegistry": {"type": "registry", "username": "ann", "password": "sesame"},
        "steps": [{"type": "COPY", "args": [".", "/"], "filesHash": "abc"}],
    }).raise_for_status()
    reason = until(lambda: api.get(f"{path}/status").json().get("reason"))
    assert reason["step"] == "1" and "the uploaded archive" in reason["message"]
    assert api.get(f"{path}/logs?direction=backward&limit=1").json()["logs"][0]["message"] == "==> 1/1: COPY . /"
