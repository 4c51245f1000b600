//! Everyday use of VMs, and what users may expect.

use std::{fs, os::unix::fs::MetadataExt as _};

use anyhow::{Context as _, ensure};
use harness::{
    cluster::{Cluster, TIMEOUT, free_port},
    guests::{boot, put_script, ready, shell},
    small_disk::SmallDisk,
    users::Users,
    wait_for,
};

/// Returns the node's port that leads to the port `guest` of a VM.
fn node_port(cluster: &Cluster, vm: &str, guest: u64) -> anyhow::Result<u64> {
    wait_for("the published port", TIMEOUT, || {
        let shown = cluster.vm(1, vm)?;
        let ports = shown["ports"].as_array().context("no ports")?;
        let port = ports.iter().find(|port| port["guestPort"] == guest);
        Ok(port.and_then(|port| port["port"].as_u64()))
    })
}

#[test]
fn background_programs_continue_and_output_is_exact() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    boot(&cluster, 1, &[("v", &[])])?;
    let node = cluster.node(1);
    // The background process writes to the pipes of an `exec` that has ended.
    let background = "(sleep 1; echo late; echo late >&2; echo lives >/root/after) &";
    shell(&cluster, 1, "v", background)?;
    wait_for("the background process to write its file", TIMEOUT, || {
        let after = node.fp(&["exec", "v", "--", "cat", "/root/after"])?;
        Ok((after.out == "lives\n").then_some(()))
    })?;

    let script = "echo begun; sleep 1; echo done; pwd";
    let detach = ["exec", "--detach", "--cwd", "/etc", "-o", "json", "v", "--"];
    let started = node.json(&[&detach[..], &["sh", "-c", script]].concat())?;
    ensure!(started["pid"].as_u64() > Some(1), "{started}");
    let log = started["log"].as_str().context("no log")?.to_owned();
    wait_for("the detached program's output", TIMEOUT, || {
        let said = node.fp(&["exec", "v", "--", "cat", &log])?;
        Ok((said.out == "begun\ndone\n/etc\n").then_some(()))
    })?;
    let missing = node.fp(&["exec", "--detach", "v", "--", "no-such-program"])?;
    assert_eq!(missing.code, 127, "{missing:?}");
    ensure!(missing.err.contains("no-such-program"), "{missing:?}");

    let download = "mkdir /srv; echo page >/srv/index.html; httpd -p 8000 -h /srv; \
                    wget -T 5 -q -O - http://localhost:8000/";
    assert_eq!(shell(&cluster, 1, "v", download)?, "page\n");

    let map = ["map", "v", "-n", "1"];
    let print = ["--", "printf", "a\\377b\\n"];
    let plain = node
        .command(&harness::fpagent::binary().to_string_lossy())
        .args(["--addr", &node.address()])
        .args(map)
        .args(print)
        .output()?;
    ensure!(plain.stdout == b"0: a\xffb\n", "{:?}", plain.stdout);
    let result = node.json(&[&map[..], &["-o", "json"], &print[..]].concat())?;
    assert_eq!(result["stdoutBase64"], "Yf9iCg==", "{result}");

    // Revoking a certificate ends the user's running programs.
    let users = Users::of(&cluster, &[("ann", "admin", "ann")])?;
    let sleep = ["exec", "v", "--", "sleep", "600"];
    std::thread::scope(|scope| {
        let running = scope.spawn(|| users.run(node, "ann", &sleep));
        wait_for("the program to run", TIMEOUT, || runs(&cluster, "sleep"))?;
        node.fp(&["cert", "revoke", "ann"])?.success()?;
        let ended = running
            .join()
            .map_err(|_| anyhow::anyhow!("the client panicked"))??;
        ended.refused(&["was revoked"])?;
        wait_for("the program to end", TIMEOUT, || {
            Ok(runs(&cluster, "sleep")?.is_none().then_some(()))
        })
    })
}

/// Returns `Some` if a program with this name runs in the VM `v`.
fn runs(cluster: &Cluster, program: &str) -> anyhow::Result<Option<()>> {
    let programs = shell(cluster, 1, "v", "cat /proc/[0-9]*/comm 2>/dev/null || :")?;
    Ok(programs.lines().any(|name| name == program).then_some(()))
}

#[test]
fn calls_to_paused_guests_fail_at_once_and_time_limits_hold() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    boot(&cluster, 1, &[("v", &[])])?;
    let node = cluster.node(1);
    let file = tempfile::NamedTempFile::new()?;
    let path = file.path().to_str().context("no path")?;
    let copy = ["cp", path, "v:/root/x"];
    for (doing, state) in [("pause", "paused"), ("suspend", "suspended")] {
        node.fp(&["vm", doing, "v"])?.success()?;
        for call in [&["exec", "v", "--", "true"][..], &copy[..]] {
            node.fp(call)?.refused(&[state, "fpagent vm resume v"])?;
        }
        node.fp(&["vm", "resume", "v"])?.success()?;
        ready(&cluster, 1, "v")?;
    }
    // The time limit of a program also applies while its VM is paused.
    let address = node.address();
    let running = std::thread::spawn(move || {
        let sleep = ["exec", "--timeout", "8s", "v", "--", "sleep", "60"];
        harness::fpagent::run(Some(&address), &sleep)
    });
    wait_for("the program to run", TIMEOUT, || runs(&cluster, "sleep"))?;
    node.fp(&["vm", "pause", "v"])?.success()?;
    let ended = running
        .join()
        .map_err(|_| anyhow::anyhow!("the client panicked"))??;
    assert_eq!(ended.code, 124, "{ended:?}");
    Ok(())
}

#[test]
fn a_vm_keeps_its_address_ports_and_disk_size() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(2)?;
    let free = free_port()?;
    let chosen = format!("{free}:80");
    let options = [
        "--publish",
        &chosen,
        "22",
        "--disk",
        "1500M",
        "--node",
        "node1",
    ];
    boot(&cluster, 1, &[("v", &options)])?;
    let node = cluster.node(1);
    // The root file system uses the whole disk, except for its own metadata.
    let size = shell(
        &cluster,
        1,
        "v",
        "df -m / | tail -n 1 | tr -s ' ' | cut -d ' ' -f 2",
    )?;
    let size: u64 = size.trim().parse().with_context(|| size.clone())?;
    ensure!(size > 1200, "the root file system has {size} MiB");

    let ports = || anyhow::Ok([node_port(&cluster, "v", 80)?, node_port(&cluster, "v", 22)?]);
    let before = ports()?;
    assert_eq!(before[0], u64::from(free));
    let taken = ["vm", "create", "w", "--image", "guest", "--publish"];
    node.fp(&[&taken[..], &[&chosen, "--node", "node1"]].concat())?
        .refused(&["leads to another VM"])?;
    let udp = node.fp(&[&taken[..], &["53/udp"]].concat())?;
    ensure!(udp.code == 2 && udp.err.contains("not UDP"), "{udp:?}");
    node.fp(&["snapshot", "create", "v", "s"])?.success()?;

    for step in [
        &["vm", "reset", "v", "--to", "@s"][..],
        &["vm", "suspend", "v"],
        &["vm", "resume", "v"],
        &["vm", "move", "v", "--node", "node2"],
        &["vm", "move", "v", "--node", "node1"],
    ] {
        node.fp(step)?.success()?;
        if step[1] != "suspend" {
            ready(&cluster, 1, "v")?;
            assert_eq!(ports()?, before, "after {step:?}");
        }
    }

    let set = ["image", "set", "guest", "--boot-timeout", "7m"];
    assert_eq!(node.json(&set)?["bootTimeoutMs"], 420_000);

    // A snapshot can be deleted even if the VM was reset to it.
    node.fp(&["vm", "reset", "v", "--to", "@s"])?.success()?;
    node.fp(&["snapshot", "rm", "s"])?.success()?;
    node.fp(&["vm", "restart", "v"])?.success()?;

    // QEMU's DHCP server has only 16 addresses, and each fork has a new MAC address. Every generation must get the same
    // address.
    put_script(
        &cluster,
        1,
        "v",
        "/root/told",
        "[ -z \"$ip\" ] || echo \"told $ip\"",
    )?;
    let ask = "busybox udhcpc -f -n -q -t 5 -i eth0 -s /root/told 2>/dev/null";
    let mut parent = "v".to_owned();
    for generation in 0..18 {
        let said = shell(&cluster, 1, &parent, ask)?;
        ensure!(said.contains("told 10.0.2.15"), "{generation}: {said:?}");
        let child = format!("g{generation}");
        node.fp(&["fork", &parent, "--name", &child])?.success()?;
        ready(&cluster, 1, &child)?;
        node.fp(&["vm", "rm", "--force", &parent])?.success()?;
        parent = child;
    }
    // If a name is too long for an added number, the name is shortened.
    let long = "n".repeat(63);
    node.fp(&["fork", &parent, "--name", &long])?.success()?;
    node.fp(&["fork", &long, "-n", "2"])?.success()
}

#[test]
fn copies_keep_holes_and_report_skipped_files() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    boot(&cluster, 1, &[("v", &[])])?;
    let node = cluster.node(1);
    let folder = tempfile::tempdir()?;
    let sparse = folder.path().join("sparse");
    fs::write(&sparse, "data")?;
    // The file is larger than the guest's disk.
    fs::File::options()
        .write(true)
        .open(&sparse)?
        .set_len(20 << 30)?;
    let source = sparse.to_str().context("no path")?;
    node.fp(&["cp", source, "v:/root/sparse"])?.success()?;
    let back = folder.path().join("back");
    let target = back.to_str().context("no path")?;
    node.fp(&["cp", "v:/root/sparse", target])?.success()?;
    let copied = fs::metadata(&back)?;
    ensure!(
        copied.len() == 20 << 30 && copied.blocks() * 512 < 1 << 20,
        "{} bytes in {} blocks",
        copied.len(),
        copied.blocks()
    );
    let full = folder.path().join("full");
    let status = std::process::Command::new("fallocate")
        .args(["-l", "5G"])
        .arg(&full)
        .status()?;
    ensure!(status.success());
    node.fp(&["cp", full.to_str().context("no path")?, "v:/root/full"])?
        .refused(&["no space is left", "MiB"])?;

    shell(
        &cluster,
        1,
        "v",
        "mkdir -p /root/t; mkfifo /root/t/pipe; touch /root/t/file",
    )?;
    let tree = folder.path().join("tree");
    let copy = node.fp(&["cp", "v:/root/t", tree.to_str().context("no path")?])?;
    copy.success()?;
    ensure!(copy.err.contains("left out: pipe"), "{copy:?}");
    Ok(())
}

#[test]
fn an_agent_runs_and_starts_on_a_full_disk() -> anyhow::Result<()> {
    let disk = SmallDisk::in_memory(400 << 20)?;
    let mut cluster = Cluster::start_in(1, disk.folder()?)?;
    let fill = || -> anyhow::Result<()> {
        use std::io::Write as _;
        let mut filler = fs::File::create(disk.path().join("filler"))?;
        let piece = vec![1; 64 << 10];
        while filler.write_all(&piece).is_ok() {}
        Ok(())
    };
    fill()?;
    let label = |cluster: &Cluster, number: usize| {
        let label = format!("try={number}");
        cluster.node(1).fp(&["node", "label", "node1", &label])
    };
    for number in 0..100 {
        label(&cluster, number)?.success()?;
    }
    cluster.node_mut(1).kill()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    let shown = cluster.node(1).json(&["node", "show", "node1"])?;
    assert_eq!(shown["labels"]["try"], "99", "{shown}");
    fs::remove_file(disk.path().join("filler"))?;
    label(&cluster, 100)?.success()?;
    drop(cluster);
    Ok(())
}
