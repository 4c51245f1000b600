//! Every end of a guest that nobody has forced lets its programs save, and keeps its files.

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, signal},
    containers::{image, save},
    guests::{exec, put_script, ready, shell},
    image::Image,
    task_images::fp,
    wait_for,
};
use rustix::process::Signal;
use serde_json::json;

/// At SIGTERM, takes `$1` seconds, prints a line, and appends its name to the files of its other arguments.
const SAVER: &str = r#"pause=$1; shift
trap 'sleep $pause; echo saving; for file; do echo $0 >>$file; done; exit' TERM
touch /dev/shm/$0
while :; do sleep 600 & wait; done"#;

/// Starts [`SAVER`] in the background, and waits until it handles the signal.
fn start_saver(cluster: &Cluster, vm: &str, name: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let detach = ["exec", vm, "--detach", "--", "sh", "-c", SAVER, name];
    cluster
        .node(1)
        .fp(&[&detach, arguments].concat())?
        .success()?;
    wait_saver(cluster, vm, name)
}

fn wait_saver(cluster: &Cluster, vm: &str, name: &str) -> anyhow::Result<()> {
    shell(
        cluster,
        1,
        vm,
        &format!("until [ -e /dev/shm/{name} ]; do sleep 0.1; done"),
    )
    .map(drop)
}

/// The words in some files of a VM, once it is ready.
fn words(cluster: &Cluster, vm: &str, files: &str) -> anyhow::Result<String> {
    ready(cluster, 1, vm)?;
    Ok(shell(cluster, 1, vm, &format!("echo $(cat {files})"))?
        .trim()
        .to_owned())
}

#[test]
fn every_end_lets_programs_save() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    fp(&cluster, "volume create data")?;
    fp(
        &cluster,
        "vm create v --image tiny --volume /data=data --wait",
    )?;

    for commands in [
        &["vm restart v"][..],
        &["vm pause v", "vm stop v", "vm start v"],
        &["vm suspend v", "vm stop v", "vm start v"],
        &["vm stop v --no-wait", "vm start v"],
        &[
            "exec v --detach -- fpguest exit 0",
            "vm wait v --for exit",
            "vm start v",
        ],
    ] {
        shell(&cluster, 1, "v", "echo written >/note; : >/data/note")?;
        start_saver(&cluster, "v", "saved", &["1", "/note", "/data/note"])?;
        for command in commands {
            assert_eq!(fp(&cluster, command)?.err, "", "{command}");
        }
        assert_eq!(
            words(&cluster, "v", "/note /data/note")?,
            "written saved saved",
            "{commands:?}"
        );
    }
    Ok(())
}

#[test]
fn programs_beside_an_entry_point_save_before_it_ends() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    save(cluster.folder(), "a.tar", "amd64", &json!({}))?;
    image(&cluster, "import small docker-archive:a.tar")?.success()?;

    // The first entry point saves its own work. The others are shells that would end without their child.
    // In the last two, SIGTERM for all children would keep that one from saving.
    for (vm, entry) in [
        ("own", r#"exec sh -c "$0" entry 0 /note"#),
        ("child", r#"sh -c "$0" entry 0 /note; exit"#),
        ("trap", r#"trap exit TERM; sh -c "$0" entry 1 /note & wait"#),
        ("pipe", r#"sh -c "$0" entry 1 /note | tee /log"#),
        (
            "relay",
            r#"sh -c "$(echo "$0" | sed s/TERM/USR1/)" entry 0 /note & trap "kill -USR1 $!; wait" TERM; wait"#,
        ),
    ] {
        let create = [
            "vm", "create", vm, "--image", "small", "--wait", "--", "sh", "-c", entry, SAVER,
        ];
        cluster.node(1).fp(&create)?.success()?;
        wait_saver(&cluster, vm, "entry")?;
        start_saver(&cluster, vm, "server", &["3", "/note"])?;

        // The output of a background job goes to the guest's agent.
        exec(
            &cluster,
            1,
            vm,
            &["sh", "-c", r#"sh -c "$0" job 0.5 /note &"#, SAVER],
        )?;
        wait_saver(&cluster, vm, "job")?;

        fp(&cluster, &format!("vm restart {vm}"))?;
        assert_eq!(words(&cluster, vm, "/note")?, "job server entry", "{vm}");
        fp(&cluster, &format!("vm rm --force {vm}"))?;
    }
    Ok(())
}

#[test]
fn a_suspended_guest_shuts_down_before_its_disk_is_booted() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    fp(&cluster, "volume create data")?;
    fp(
        &cluster,
        "vm create v --image tiny --volume /data=data --wait",
    )?;
    start_saver(&cluster, "v", "saved", &["0", "/data/note", "/note"])?;

    fp(&cluster, "vm suspend v")?;
    assert_eq!(fp(&cluster, "vm resume v --boot-disk")?.err, "");
    assert_eq!(words(&cluster, "v", "/data/note /note")?, "saved saved");
    Ok(())
}

#[test]
fn a_busy_program_saves() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    fp(&cluster, "vm create v --image tiny --wait")?;
    let busy = "trap 'echo saved >/note; exit' TERM; touch /dev/shm/busy; while :; do :; done";
    cluster
        .node(1)
        .fp(&["exec", "v", "--detach", "--", "sh", "-c", busy])?
        .success()?;
    wait_saver(&cluster, "v", "busy")?;

    fp(&cluster, "vm restart v")?;
    assert_eq!(words(&cluster, "v", "/note")?, "saved");
    Ok(())
}

#[test]
fn systemd_keeps_volumes_until_the_programs_have_saved() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    cluster.import_image("debian", Image::Debian, "")?;
    fp(&cluster, "volume create data")?;
    fp(
        &cluster,
        "vm create v --image debian --memory 512M --volume /data=data --wait --timeout 10m",
    )?;
    start_saver(&cluster, "v", "program", &["9", "/data/program"])?;
    let service = [
        "exec",
        "v",
        "--",
        "systemd-run",
        "sh",
        "/saver",
        "3",
        "/data/service",
    ];
    put_script(&cluster, 1, "v", "/saver", &SAVER.replace("$0", "service"))?;
    cluster.node(1).fp(&service)?.success()?;
    wait_saver(&cluster, "v", "service")?;

    fp(&cluster, "vm restart v --timeout 10m")?;
    assert_eq!(
        words(&cluster, "v", "/data/program /data/service")?,
        "program service"
    );
    Ok(())
}

#[test]
fn a_guest_whose_shutdown_was_cancelled_loses_no_later_write() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    fp(&cluster, "volume create data")?;
    fp(
        &cluster,
        "vm create v --image tiny --volume /data=data --wait",
    )?;
    let saver =
        "trap 'for i in $(seq 20); do echo bye >>/data/log; done; echo >/data/done; sleep 600' TERM
        echo first >>/data/log; touch /dev/shm/slow; while :; do sleep 600 & wait; done";
    cluster
        .node(1)
        .fp(&["exec", "v", "--detach", "--", "sh", "-c", saver])?
        .success()?;
    wait_saver(&cluster, "v", "slow")?;
    fp(&cluster, "vm suspend v")?;

    std::thread::scope(|scope| {
        let resume = scope.spawn(|| fp(&cluster, "vm resume v --boot-disk"));
        wait_for("the program to save", TIMEOUT, || {
            Ok(fp(&cluster, "cp volume@data:/done -").ok())
        })?;
        let listed = cluster.node(1).json(&["op", "ls"])?;
        let mut operations = listed["items"].as_array().into_iter().flatten();
        let open = operations
            .find(|one| one["kind"] != "suspend")
            .context("no resume")?;
        fp(
            &cluster,
            &format!("op cancel {}", open["id"].as_str().context("no id")?),
        )?;
        anyhow::ensure!(resume.join().is_ok_and(|resumed| resumed.is_err()));
        Ok(())
    })?;

    fp(&cluster, "vm resume v")?;
    let work = "for i in $(seq 30); do echo work >>/data/log; done; grep -c work /data/log";
    assert_eq!(shell(&cluster, 1, "v", work)?.trim(), "30");
    Ok(())
}

#[test]
fn a_shutdown_that_takes_too_long_says_what_may_be_lost() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    fp(&cluster, "vm create v --image tiny --wait")?;

    start_saver(&cluster, "v", "slow", &["600", "/note"])?;
    let warning = fp(&cluster, "vm restart v")?.err;
    assert!(
        warning.contains("may not have saved their work: sh"),
        "{warning}"
    );

    // The kernel itself would write the file back after 30 s.
    let deaf = "echo 0 >/proc/sys/vm/dirty_writeback_centisecs; killall acpid; echo written >/note";
    shell(&cluster, 1, "v", deaf)?;
    let warning = fp(&cluster, "vm stop v")?.err;
    assert!(warning.contains("its cache was written"), "{warning}");
    fp(&cluster, "vm start v")?;
    assert_eq!(words(&cluster, "v", "/note")?, "written");

    assert_eq!(fp(&cluster, "vm stop v")?.err, "");
    Ok(())
}

/// Tells the agents that their hosts are going down, and checks that no guest is left to be killed.
fn go_down(cluster: &mut Cluster, nodes: &[usize], vms: &[&str]) -> anyhow::Result<()> {
    let pids = vms
        .iter()
        .map(|vm| Ok(cluster.vm(nodes[0], vm)?["pid"].to_string()));
    let pids = pids.collect::<anyhow::Result<Vec<_>>>()?;

    for node in nodes {
        signal(
            cluster.node(*node).pid().context("no agent")?,
            Signal::POWER,
        )?;
    }
    for node in nodes {
        cluster.node_mut(*node).wait_end()?;
    }
    for pid in pids {
        wait_for("a guest's process to be gone", TIMEOUT, || {
            Ok(std::fs::read_link(format!("/proc/{pid}/exe"))
                .is_err()
                .then_some(()))
        })?;
    }
    Ok(())
}

fn come_back(cluster: &mut Cluster, nodes: &[usize]) -> anyhow::Result<()> {
    for node in nodes {
        cluster.node_mut(*node).start()?;
    }
    cluster.wait_online(3)
}

#[test]
fn a_host_that_goes_down_saves_its_vms() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_image(3)?;
    cluster.wait_all_voters()?;
    fp(&cluster, "vm create v --image tiny --node node3 --wait")?;
    shell(&cluster, 1, "v", "echo memory >/run/note; echo disk >/note")?;
    fp(&cluster, "fork v --name protected --node node3")?;
    fp(&cluster, "vm protect protected --ha restore")?;

    // A protected VM does not wait for its host.
    go_down(&mut cluster, &[3], &["v", "protected"])?;
    assert_eq!(words(&cluster, "protected", "/run/note")?, "memory");
    fp(&cluster, "vm rm --force protected")?;
    come_back(&mut cluster, &[3])?;
    assert_eq!(words(&cluster, "v", "/run/note /note")?, "memory disk");

    // Hosts that go down together keep their majority for each other.
    go_down(&mut cluster, &[1, 2, 3], &["v"])?;
    come_back(&mut cluster, &[1, 2, 3])?;
    assert_eq!(words(&cluster, "v", "/run/note /note")?, "memory disk");

    // One after another: the second host takes the majority along. The last one has to shut down what is not protected.
    fp(&cluster, "fork v --name protected --node node3")?;
    fp(&cluster, "vm protect protected --ha restore")?;
    start_saver(&cluster, "v", "saved", &["0", "/note"])?;
    go_down(&mut cluster, &[1], &[])?;
    shell(&cluster, 3, "protected", "echo latest >/run/note")?;
    go_down(&mut cluster, &[2], &["protected"])?;
    go_down(&mut cluster, &[3], &[])?;
    come_back(&mut cluster, &[1, 2, 3])?;
    wait_for("v to boot again", TIMEOUT, || {
        Ok((cluster.vm(1, "v")?["restarts"] == 1).then_some(()))
    })?;
    assert_eq!(words(&cluster, "v", "/note")?, "disk saved");
    assert_eq!(words(&cluster, "protected", "/run/note")?, "latest");
    Ok(())
}
