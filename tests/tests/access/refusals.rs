//! Bad input, and hosts that cannot do what is asked: each request is refused with the right exit code and a message
//! that says what to do, and changes nothing.

use std::{
    fs,
    net::TcpListener,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use harness::{cluster::Cluster, fpagent, image::Image, small_disk::SmallDisk};

fn digest(cluster: &Cluster) -> anyhow::Result<String> {
    let status = cluster.node(1).json(&["status"])?;
    // Compare only what users see. The state's digest also changes with refused requests, which are remembered by their
    // ids.
    let count = |key: &str| status[key].as_u64();
    let vms = cluster.node(1).json(&["vm", "ls"])?;
    Ok(format!(
        "{:?} {:?} {:?} {vms}",
        count("vms"),
        count("snapshots"),
        count("images")
    ))
}

#[test]
fn bad_requests_are_refused_and_change_nothing() -> anyhow::Result<()> {
    let cluster = Cluster::with_minimal(1)?;
    let node = cluster.node(1);
    node.fp(&["vm", "create", "v", "--image", "minimal", "--wait"])?
        .success()?;
    node.fp(&["vm", "pause", "v"])?.success()?;
    let before = digest(&cluster)?;
    let long = "x".repeat(5000);
    let cases: &[(&[&str], &[&str])] = &[
        (&["vm", "show", "nobody"], &["nobody", "vm ls"]),
        (&["vm", "start", "nobody"], &["nobody"]),
        (&["fork", "nobody"], &["nobody"]),
        (&["fork", "v@nothing"], &["nothing", "snapshot ls"]),
        (&["snapshot", "create", "nobody"], &["nobody"]),
        (
            &["vm", "create", "v", "--image", "minimal"],
            &["v", "another name"],
        ),
        (
            &["vm", "create", "w", "--image", "nothing"],
            &["nothing", "image ls"],
        ),
        (&["vm", "create", "../w", "--image", "minimal"], &["name"]),
        (&["vm", "create", "a,b", "--image", "minimal"], &["name"]),
        (&["vm", "create", "a\nb", "--image", "minimal"], &["name"]),
        (&["vm", "create", &long, "--image", "minimal"], &["name"]),
        (&["fork", "v", "--name", "a/b"], &["name"]),
        (&["fork", "v", "-n", "0"], &["count"]),
        (&["fork", "v", "-n", "100000"], &["count"]),
        (
            &[
                "vm", "create", "w", "--image", "minimal", "--memory", "4096G",
            ],
            &["node1", "memory"],
        ),
        (
            &[
                "vm",
                "create",
                "w",
                "--image",
                "minimal",
                "--node",
                "elsewhere",
            ],
            &["elsewhere", "node ls"],
        ),
        (
            &["vm", "create", "w", "--image", "minimal", "--disk", "1M"],
            &["disk"],
        ),
        (&["vm", "rm", "v"], &["v", "--force"]),
        (&["token", "create", "--ttl", "1000h"], &["30 days"]),
        (&["op", "show", "01ARZ3NDEKTSV4RRFFQ69G5FAV"], &["op ls"]),
    ];
    for (args, words) in cases {
        node.fp(args)?.refused(words).with_context(|| {
            format!(
                "fpagent {}",
                args.join(" ").chars().take(80).collect::<String>()
            )
        })?;
    }
    assert_eq!(digest(&cluster)?, before);
    // Wrong usage has another exit code than a refusal.
    assert_eq!(node.fp(&["vm", "create"])?.code, 2);
    assert_eq!(node.fp(&["fork", "v", "-n", "many"])?.code, 2);
    Ok(())
}

#[test]
fn invalid_image_files_are_refused() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let node = cluster.node(1);
    let path = |name: &str| cluster.folder().join(name).display().to_string();
    fs::write(path("text"), "not an image")?;
    let qemu_img = |args: &[&str]| -> anyhow::Result<()> {
        anyhow::ensure!(Command::new("qemu-img").args(args).status()?.success());
        Ok(())
    };
    qemu_img(&["create", "-q", "-f", "qcow2", &path("good"), "64M"])?;
    qemu_img(&[
        "create",
        "-q",
        "-f",
        "qcow2",
        "-F",
        "qcow2",
        "-b",
        &path("good"),
        &path("backed"),
    ])?;
    let kernel = Image::Tiny.folder().join("vmlinuz").display().to_string();
    let (text, missing, backed) = (path("text"), path("missing"), path("backed"));
    let cases: &[(&[&str], &[&str])] = &[
        (&["--kernel", &missing], &["missing"]),
        (&["--kernel", &text], &["kernel"]),
        (&["--kernel", &kernel, "--initrd", &text], &["initrd"]),
        (&["--kernel", &kernel, "--disk", &text], &["text"]),
        (
            &["--kernel", &kernel, "--disk", &backed],
            &["backing file", "qemu-img convert"],
        ),
    ];
    for (args, words) in cases {
        let args = [&["image", "import", "bad"], *args].concat();
        node.fp(&args)?
            .refused(words)
            .with_context(|| args.join(" "))?;
    }
    assert_eq!(
        node.json(&["image", "ls"])?["items"]
            .as_array()
            .map(Vec::len),
        Some(0)
    );
    let left: Vec<_> = fs::read_dir(node.data.join("images"))?.collect();
    assert!(left.iter().all(|entry| {
        entry
            .as_ref()
            .is_ok_and(|entry| !entry.path().to_string_lossy().ends_with(".part"))
    }));
    Ok(())
}

#[test]
fn a_guest_that_never_boots_fails_with_boot_timeout() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let folder = Image::Tiny.folder();
    let file = |name: &str| folder.join(name).display().to_string();
    let node = cluster.node(1);
    // The guest boots, but never prints the ready line.
    let (kernel, initrd) = (file("vmlinuz"), file("initrd"));
    let import = [
        "image",
        "import",
        "mute",
        "--kernel",
        &kernel,
        "--initrd",
        &initrd,
        "--cmdline",
        "console=ttyS0 quiet",
        "--ready-line",
        "never said",
        "--boot-timeout",
        "3s",
    ];
    node.fp(&import)?.success()?;
    let begun = Instant::now();
    let answer = node.fp(&["vm", "create", "v", "--image", "mute", "--wait"])?;
    answer.refused(&["boot-timeout", "2 times", "fpagent logs"])?;
    assert!(
        begun.elapsed() >= Duration::from_secs(6),
        "the VM was not booted twice"
    );
    let vm = cluster.vm(1, "v")?;
    assert_eq!((&vm["state"], &vm["pid"]), (&"failed".into(), &0.into()));
    let events = node.fp(&["events"])?.out;
    assert!(events.contains("booting again"), "{events}");
    Ok(())
}

#[test]
fn a_repeated_request_is_carried_out_once() -> anyhow::Result<()> {
    let cluster = Cluster::with_minimal(3)?;
    let create = [
        "vm",
        "create",
        "v",
        "--image",
        "minimal",
        "--request-id",
        "r1",
        "--wait",
    ];
    let first = cluster.node(1).json(&create)?;
    let again = cluster.node(2).json(&create)?;
    assert_eq!(first["id"], again["id"]);
    let other = [
        "vm",
        "create",
        "w",
        "--image",
        "minimal",
        "--request-id",
        "r1",
    ];
    cluster
        .node(3)
        .fp(&other)?
        .refused(&["r1", "another body"])?;
    let fork = ["fork", "v", "-n", "2", "--paused", "--request-id", "r2"];
    let (first, again) = (cluster.node(1).json(&fork)?, cluster.node(3).json(&fork)?);
    assert_eq!(first["operation"], again["operation"]);
    let ids = |answer: &serde_json::Value| -> Vec<String> {
        let children = answer["children"]
            .as_array()
            .map(Vec::as_slice)
            .unwrap_or_default();
        children
            .iter()
            .map(|child| child["id"].to_string())
            .collect()
    };
    assert_eq!((ids(&first).len(), ids(&first)), (2, ids(&again)));
    cluster
        .node(2)
        .fp(&["fork", "v", "-n", "3", "--request-id", "r2"])?
        .refused(&["r2"])?;
    assert_eq!(
        cluster.node(2).json(&["vm", "ls"])?["items"]
            .as_array()
            .map(Vec::len),
        Some(3)
    );
    Ok(())
}

#[test]
fn without_a_quorum_changes_are_refused() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(3)?;
    cluster.node_mut(2).kill()?;
    cluster.node_mut(3).kill()?;
    let create = ["vm", "create", "v", "--image=minimal", "--timeout", "10s"];
    let answer = cluster.node(1).fp(&create)?;
    assert_eq!(answer.code, 3, "{answer:?}");
    assert!(answer.err.contains("fpagent status"), "{}", answer.err);
    // The status is still available without a quorum.
    let status = cluster.node(1).json(&["status"])?;
    assert_eq!(status["quorum"], false);
    assert!(
        status["problems"]
            .as_array()
            .is_some_and(|problems| !problems.is_empty())
    );
    cluster.node_mut(2).start()?;
    cluster.node_mut(2).wait_answers()?;
    // Use another name: the request that was answered with "unavailable" may still be carried out later.
    cluster
        .node(2)
        .fp(&["vm", "create", "w", "--image", "minimal"])?
        .success()?;
    Ok(())
}

#[test]
fn a_silent_address_does_not_hide_the_next_one() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let node = cluster.node(1);
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let addresses = format!("https://{},https://{}", silent.local_addr()?, node.listen);
    let certs = node.data.join("certs/admin").display().to_string();
    fpagent::run(Some(&addresses), &["node", "ls", "--certs", &certs])?.success()
}

fn script(path: &Path, text: &str) -> anyhow::Result<()> {
    fs::write(path, text)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
    Ok(())
}

#[test]
fn an_agent_starts_without_a_visible_session_leader() -> anyhow::Result<()> {
    // The new PID namespace hides the session's leader, as in a container that was entered from outside.
    let output = Command::new("unshare")
        .args(["--pid", "--fork", "--mount-proc"])
        .arg(fpagent::binary())
        .args(["run", "--data-dir", "/nonexistent"])
        .output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains("holds no node"), "{said}");
    Ok(())
}

#[test]
fn a_missing_or_old_qemu_is_reported() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(1)?;
    let old = cluster.folder().join("old-qemu");
    script(&old, "#!/bin/sh\necho 'QEMU emulator version 7.2.15'\n")?;
    for (qemu, words) in [
        ("/nonexistent/qemu", "not installed"),
        (&old.display().to_string(), "too old"),
    ] {
        cluster.node_mut(1).terminate()?;
        cluster.node_mut(1).set_options(&["--qemu", qemu]);
        cluster.node_mut(1).start()?;
        cluster.node_mut(1).wait_answers()?;
        cluster.wait_online(1)?;
        let node = cluster.node(1);
        let doctor = node.fp(&["doctor"])?;
        assert_eq!(doctor.code, 1);
        assert!(
            doctor.out.contains(words) && doctor.out.contains("8.2"),
            "{}",
            doctor.out
        );
        harness::wait_for(
            "the node to report its QEMU",
            harness::cluster::TIMEOUT,
            || {
                let problems = node.json(&["status"])?["problems"].to_string();
                Ok(problems.contains(words).then_some(()))
            },
        )?;
        node.fp(&["vm", "create", "v", "--image", "minimal"])?
            .refused(&["QEMU"])?;
    }
    Ok(())
}

#[test]
fn a_full_disk_refuses_new_work_and_keeps_vms_running() -> anyhow::Result<()> {
    let disk = SmallDisk::in_memory(400 << 20)?;
    let cluster = Cluster::start_in(1, disk.folder()?)?;
    cluster.import("tiny", "")?;
    let node = cluster.node(1);
    node.fp(&["vm", "create", "v", "--image", "tiny", "--wait"])?
        .success()?;
    let filler = disk.path().join("filler");
    let free = disk.free()?;
    fs::write(&filler, vec![1; usize::try_from(free - (4 << 20))?])?;

    node.fp(&["vm", "create", "w", "--image", "tiny"])?
        .refused(&["disk", "free space"])?;
    node.fp(&["fork", "v"])?.refused(&["disk"])?;
    node.fp(&["snapshot", "create", "v"])?.refused(&["disk"])?;
    let status = node.json(&["status"])?;
    assert!(status["problems"].to_string().contains("disk"), "{status}");
    assert_eq!(cluster.vm(1, "v")?["state"], "running");
    // With free space again, new work is accepted.
    fs::remove_file(&filler)?;
    node.fp(&["fork", "v"])?.success()?;
    node.fp(&["vm", "rm", "--force", "v"])?.success()?;
    drop(cluster);
    Ok(())
}

#[test]
fn an_unreachable_agent_has_its_own_exit_code() -> anyhow::Result<()> {
    let answer = fpagent::run(
        Some("unix:///nonexistent/agent.sock"),
        &["vm", "ls", "--timeout", "2s"],
    )?;
    assert_eq!(answer.code, 3, "{answer:?}");
    Ok(())
}
