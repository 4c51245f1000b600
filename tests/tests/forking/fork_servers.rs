//! Emulated forks that are copies of a fork server: what they share, and what happens when their relatives end.

use std::{collections::BTreeSet, fs, process::Command};

use anyhow::{Context as _, ensure};
use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent::with_failpoints,
    guests::{amount, boot, exec, shell},
    processes,
    users::Users,
    wait_for,
};
use os::failpoint::FULL;
use rustix::process::Signal;
use serde_json::Value;

const COPIED: &str = "1 copied from a fork server";

/// Starts a node that keeps two fork servers, with the emulated VM `parent`.
fn cluster_with_parent() -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::with_guests(1)?;
    let options = ["--fork-servers", "2", "--ready-forks", "0"];
    cluster.node_mut(1).set_program(with_failpoints());
    cluster.node_mut(1).restart_with(&options)?;
    cluster.wait_online(1)?;
    boot(&cluster, 1, &[("parent", &["--accel", "tcg"])])?;
    Ok(cluster)
}

fn fp(cluster: &Cluster, line: &str) -> anyhow::Result<Value> {
    cluster.node(1).json(&Vec::from_iter(line.split(' ')))
}

/// Returns what the newest operation says about its processes.
fn origin(cluster: &Cluster) -> anyhow::Result<String> {
    let all = fp(cluster, "op ls")?;
    let ids = all["items"].as_array().into_iter().flatten();
    let newest = ids.filter_map(|operation| operation["id"].as_str()).max();
    let shown = fp(
        cluster,
        &format!("op show {}", newest.context("no operation")?),
    )?;

    let mut phases = shown["phases"].as_array().into_iter().flatten();
    let note = phases.find_map(|phase| phase["note"].as_str());
    Ok(note.context("no phase has a note")?.to_owned())
}

/// Forks until the child is a copy: a merge of disk layers, or a starved thread of QEMU, costs a capture its fork server.
fn copy(cluster: &Cluster, parent: &str, child: &str) -> anyhow::Result<()> {
    wait_for("a copy", TIMEOUT, || {
        fp(cluster, &format!("fork {parent} --name {child}"))?;
        let origin = origin(cluster)?;
        if origin == COPIED {
            return Ok(Some(()));
        }
        assert!(
            origin.contains("merged") || origin.contains("busy"),
            "{origin}"
        );
        fp(cluster, &format!("vm rm --force {child}"))?;
        Ok(None)
    })
}

fn pid_of(cluster: &Cluster, vm: &str) -> anyhow::Result<u32> {
    let shown = cluster.wait_vm(1, vm, "running")?;
    Ok(shown["pid"].as_u64().context("no pid")?.try_into()?)
}

fn user_of(cluster: &Cluster, vm: &str) -> anyhow::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{}/status", pid_of(cluster, vm)?))?;
    let line = status.lines().find_map(|line| line.strip_prefix("Uid:"));
    Ok(line
        .and_then(|line| line.split_whitespace().next())
        .context("no user")?
        .parse()?)
}

fn servers(cluster: &Cluster) -> anyhow::Result<Vec<u32>> {
    let mut all = processes::of_folder(cluster.folder())?;
    all.retain(|pid| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline"));
        line.is_ok_and(|line| line.contains(qemu::fork_server::ARGUMENT))
    });
    Ok(all)
}

/// Captures the VM `child` until its snapshot has a fork server, for the same reasons as [`copy`].
fn snapshot_with_server(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    wait_for("a fork server", TIMEOUT, || {
        let before = servers(cluster)?;
        fp(cluster, &format!("snapshot create child {name}"))?;
        if servers(cluster)?.iter().any(|pid| !before.contains(pid)) {
            return Ok(Some(()));
        }
        fp(cluster, &format!("snapshot rm {name}"))?;
        Ok(None)
    })
}

fn wait_for_servers(cluster: &Cluster, count: usize) -> anyhow::Result<()> {
    wait_for("fork servers to end", TIMEOUT, || {
        Ok((servers(cluster)?.len() == count).then_some(()))
    })
}

/// Returns the sockets, events and files through which a process could affect another. Fails for a shared mapping.
fn writable_objects(pid: u32) -> anyhow::Result<BTreeSet<String>> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
    let shared = maps.lines().find(|line| line.contains(" rw-s "));
    ensure!(shared.is_none(), "{pid} has the mapping {shared:?}");

    let mut objects = BTreeSet::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let number = entry?.file_name().display().to_string();
        // The descriptor may have been closed.
        let (Ok(target), Ok(info)) = (
            fs::read_link(format!("/proc/{pid}/fd/{number}")),
            fs::read_to_string(format!("/proc/{pid}/fdinfo/{number}")),
        ) else {
            continue;
        };
        let field = |name: &str| {
            info.lines()
                .find_map(|line| line.strip_prefix(name))
                .map(str::trim)
        };

        let target = target.display().to_string();
        let is_writable = u32::from_str_radix(field("flags:").context("no flags")?, 8)? & 3 != 0;
        if let Some(id) = field("eventfd-id:") {
            objects.insert(format!("eventfd {id}"));
        } else if target.contains("eventpoll") {
            ensure!(field("tfd:").is_none(), "{pid} uses epoll");
        } else if is_writable && !target.contains("signalfd") && !target.starts_with("/dev/") {
            objects.insert(format!("{target} {}", field("ino:").context("no inode")?));
        }
    }
    Ok(objects)
}

fn install_jit(cluster: &Cluster) -> anyhow::Result<()> {
    let program = cluster.folder().join("jit");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/guest/jit.c");
    let compiled = Command::new("cc")
        .args(["-O1", "-w", "-static", source, "-o"])
        .arg(&program)
        .status()?;
    ensure!(compiled.success(), "cannot compile {source}");

    let copy = ["cp", &program.to_string_lossy(), "parent:/jit"];
    cluster.node(1).fp(&copy)?.success()
}

#[test]
fn copies_share_nothing_writable_and_run_only_their_own_code() -> anyhow::Result<()> {
    let cluster = cluster_with_parent()?;
    install_jit(&cluster)?;
    // Each `sync` here makes a process write to its own overlay, which a copy must not share.
    shell(
        &cluster,
        1,
        "parent",
        "/jit seeded; echo parent >/mine; sync",
    )?;

    // Siblings.
    copy(&cluster, "parent", "first")?;
    let snapshot = cluster.vm(1, "first")?["snapshot"].clone();
    let snapshot = snapshot.as_str().context("no snapshot")?;
    fp(&cluster, &format!("fork @{snapshot} --name second"))?;
    assert_eq!(origin(&cluster)?, COPIED);

    let family = ["parent", "first", "second"];
    let mut numbers = BTreeSet::new();
    for vm in family {
        assert!(numbers.insert(exec(&cluster, 1, vm, &["/jit", "rdrand"])?));
        assert_eq!(
            shell(&cluster, 1, vm, "cat /mine; hostname >/mine; sync")?,
            "parent\n"
        );
    }
    for vm in family {
        let from_disk = "echo 3 >/proc/sys/vm/drop_caches; cat /mine";
        assert_eq!(shell(&cluster, 1, vm, from_disk)?.trim(), vm);
    }

    let mut pids = servers(&cluster)?;
    for vm in family {
        pids.push(pid_of(&cluster, vm)?);
    }
    let mut taken = BTreeSet::new();
    for pid in pids {
        for object in writable_objects(pid)? {
            assert!(taken.insert(object.clone()), "{pid} shares {object}");
        }
    }
    fp(&cluster, "vm rm --force first second")?;

    // Generations of a guest that rewrites its code during each capture.
    shell(
        &cluster,
        1,
        "parent",
        ": >/tmp/rounds; setsid /jit >/tmp/verdict 2>&1 </dev/null &",
    )?;
    let mut parent = "parent".to_owned();
    for generation in 0..amount("FP_GENERATIONS", 6) {
        let child = format!("generation-{generation}");
        copy(&cluster, &parent, &child)?;
        fp(&cluster, &format!("vm rm --force {parent}"))?;

        let check = "before=$(cat /tmp/rounds); \
            while pidof jit >/dev/null && [ \"$(cat /tmp/rounds)\" = \"$before\" ]; do usleep 10000; done; \
            cat /tmp/verdict; pidof jit >/dev/null && cat /mine && hostname >/mine && sync";
        assert_eq!(shell(&cluster, 1, &child, check)?.trim(), parent);
        parent = child;
    }
    Ok(())
}

/// Before it exits, QEMU joins threads that the copy has started anew.
#[test]
fn a_recent_suspension_is_resumed_as_a_copy() -> anyhow::Result<()> {
    let cluster = cluster_with_parent()?;
    shell(&cluster, 1, "parent", "echo kept >/dev/shm/note")?;
    wait_for("a copy", TIMEOUT, || {
        fp(&cluster, "vm suspend parent")?;
        fp(&cluster, "vm resume parent")?;
        Ok((origin(&cluster)? == COPIED).then_some(()))
    })?;
    assert_eq!(shell(&cluster, 1, "parent", "cat /dev/shm/note")?, "kept\n");
    Ok(())
}

#[test]
fn a_fork_ends_when_its_guest_powers_off() -> anyhow::Result<()> {
    let cluster = cluster_with_parent()?;
    copy(&cluster, "parent", "child")?;
    shell(
        &cluster,
        1,
        "child",
        "(sleep 1; poweroff -f) >/dev/null 2>&1 &",
    )?;
    let ended = cluster.wait_vm(1, "child", "stopped")?;
    assert_eq!(ended["ending"]["cause"], "poweroff");
    Ok(())
}

#[test]
fn a_parent_that_is_idle_after_a_merge_of_its_layers_is_copied() -> anyhow::Result<()> {
    let cluster = cluster_with_parent()?;
    for round in 0..=qemu::machine::merge::OWN_LIMIT {
        shell(&cluster, 1, "parent", &format!("echo {round} >/mine"))?;
        fp(&cluster, &format!("snapshot create parent round-{round}"))?;
    }

    let record = cluster
        .node(1)
        .data
        .join("vms")
        .join(cluster.vm(1, "parent")?["id"].as_str().context("no id")?);
    wait_for("a merge", TIMEOUT, || {
        let record: Value = serde_json::from_slice(&fs::read(record.join("vm.json"))?)?;
        let layers = record["layers"].as_array().context("no layers")?.len();
        Ok((layers <= qemu::machine::merge::OWN_LIMIT).then_some(()))
    })?;

    copy(&cluster, "parent", "child")?;
    shell(&cluster, 1, "child", "echo child >/mine; sync")?;
    let from_disk = "echo 3 >/proc/sys/vm/drop_caches; cat /mine";
    assert_eq!(shell(&cluster, 1, "child", from_disk)?, "child\n");
    assert_eq!(
        shell(&cluster, 1, "parent", from_disk)?.trim(),
        qemu::machine::merge::OWN_LIMIT.to_string()
    );
    Ok(())
}

#[test]
fn a_fork_server_is_only_a_cache_and_serves_one_owner() -> anyhow::Result<()> {
    let mut cluster = cluster_with_parent()?;
    let users = Users::of(&cluster, &[("ann", "operator", "ann")])?;
    let fork_for_ann = |cluster: &Cluster, name: &str| {
        users.json(
            cluster.node(1),
            "ann",
            &["fork", "@admin/saved", "--name", name],
        )?;
        user_of(cluster, &format!("ann/{name}"))
    };

    copy(&cluster, "parent", "child")?;
    let shared_user = user_of(&cluster, "parent")?;
    assert_eq!(user_of(&cluster, "child")?, shared_user);
    snapshot_with_server(&cluster, "saved")?;
    fp(&cluster, "vm reset child --to saved")?;
    assert_eq!(origin(&cluster)?, COPIED);

    // The parent's user id is free as far as the node's VMs are concerned.
    let parent = pid_of(&cluster, "parent")?;
    fp(&cluster, "vm rm --force parent")?;
    wait_for("the parent's end", TIMEOUT, || {
        Ok((!processes::is_alive(parent)).then_some(()))
    })?;
    fp(&cluster, "share snapshot saved --with ann")?;
    assert_ne!(fork_for_ann(&cluster, "hers")?, shared_user);
    assert!(origin(&cluster)?.ends_with("another owner"));

    // A capture that fails after its pause.
    cluster.node(1).arm("capture.stream-written", FULL)?;
    cluster
        .node(1)
        .fp(&["snapshot", "create", "child", "failing"])?
        .refused(&["space"])?;
    cluster.node(1).disarm()?;
    wait_for("the agent to reap its children", TIMEOUT, || {
        let agent = format!(") Z {} ", cluster.node(1).pid().context("no agent")?);
        let is_zombie = |(_, stat): &(u32, Vec<u8>)| String::from_utf8_lossy(stat).contains(&agent);
        Ok((!processes::all("stat")?.iter().any(is_zombie)).then_some(()))
    })?;

    // A fork server that hangs.
    snapshot_with_server(&cluster, "hanging")?;
    wait_for_servers(&cluster, 2)?;
    for server in servers(&cluster)? {
        processes::signal(server, Signal::STOP)?;
    }
    fp(&cluster, "fork @hanging --name loaded")?;
    assert!(origin(&cluster)?.contains("has failed"));
    assert_eq!(exec(&cluster, 1, "loaded", &["hostname"])?.trim(), "loaded");

    let child = pid_of(&cluster, "child")?;
    for server in servers(&cluster)? {
        let _ended = processes::signal(server, Signal::CONT);
    }
    cluster.node_mut(1).kill()?;
    wait_for_servers(&cluster, 0)?;
    cluster.node_mut(1).start()?;
    cluster.wait_online(1)?;
    assert_eq!(pid_of(&cluster, "child")?, child);
    fp(&cluster, "fork @saved --name old")?;
    assert!(origin(&cluster)?.ends_with("has not captured the snapshot"));

    // A copy can be copied by the next agent, and its fork server ends with the snapshot.
    copy(&cluster, "child", "grandchild")?;
    assert_eq!(
        exec(&cluster, 1, "grandchild", &["hostname"])?.trim(),
        "grandchild"
    );
    snapshot_with_server(&cluster, "last")?;
    wait_for_servers(&cluster, 2)?;
    fp(&cluster, "snapshot rm last")?;
    wait_for_servers(&cluster, 1)
}
