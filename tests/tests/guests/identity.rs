//! The identity of forks: everything that identifies a machine differs between any two forks, whichever node is asked.
//!
//! `FP_FORKS` sets the number of forks (default 8).

use std::{collections::BTreeSet, fs};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    guests::{amount, boot, clock_offset, published, put_script, read_all, ready, shell},
    lineage::{fork, names},
    memory,
    secrecy::{files_with, processes_with},
    wait_for,
};
use serde_json::Value;

/// Maximum difference between the clocks of guest and host, in seconds.
const CLOCK: f64 = 0.05;
/// The published port.
const PORT: u16 = 7000;
/// A secret that only the forks get.
const SECRET: &str = "correct-horse-7e02b9";

/// Prints everything that identifies a machine, one property per line. Random bytes come first, so that no other
/// command influences them.
const WHO: &str = "
echo random $(head -c 32 /dev/urandom | od -An -v -tx1 | tr -d ' \\n')
echo hostname $(hostname)
echo machine-id $(cat /etc/machine-id)
echo mac $(cat /sys/class/net/eth0/address)
echo fork-id $(fpguest identity | sed 's/.*\"forkId\":\"\\([^\"]*\\)\".*/\\1/')
";
/// Prints what only a fork has.
const GIVEN: &str = "
echo hook $(cat /run/hook)
echo role $(fpguest get role)
echo key $(fpguest get key)
";
/// A hook that writes down its variables.
const HOOK: &str = "echo $FP_FORK_ID $FP_NAME $FP_INDEX $FP_COUNT $FP_PARENT >/run/hook";

/// Returns the rest of the line that begins with the word `what`.
fn said<'a>(lines: &'a str, what: &str) -> anyhow::Result<&'a str> {
    let line = lines.lines().find_map(|line| {
        let (name, rest) = line.split_once(' ')?;
        (name == what).then_some(rest)
    });
    line.with_context(|| format!("no {what} in {lines}"))
}

/// Fails if two values are equal.
fn all_differ(what: &str, values: &[String]) -> anyhow::Result<()> {
    let distinct: BTreeSet<_> = values.iter().collect();
    anyhow::ensure!(
        distinct.len() == values.len(),
        "two values of {what} are equal: {values:?}"
    );
    Ok(())
}

#[test]
fn forks_share_no_identity() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(3)?;
    let port = PORT.to_string();
    boot(
        &cluster,
        1,
        &[("parent", &["--node", "node2", "--publish", &port])],
    )?;
    put_script(&cluster, 1, "parent", "/etc/forkypig/fork.d/10-note", HOOK)?;
    // The server answers with the hostname of its guest.
    let serve = format!("setsid busybox nc -ll -p {PORT} -e hostname >/dev/null 2>&1 </dev/null &");
    shell(&cluster, 3, "parent", &serve)?;
    let capture = ["snapshot", "create", "parent", "s"];
    cluster.node(1).fp(&capture)?.success()?;

    let elsewhere = tempfile::tempdir()?;
    let file = elsewhere.path().join("key");
    fs::write(&file, SECRET)?;
    let secret = format!("key=@{}", file.display());
    let count = amount("FP_FORKS", 8);
    let number = count.to_string();
    let args = [
        "@s",
        "-n",
        &number,
        "--name",
        "c",
        "--set",
        "role=worker",
        "--secret",
        &secret,
    ];
    let made = fork(&cluster, 1, &args)?;
    let children = names(&made);
    anyhow::ensure!(children.len() == count, "{made}");

    // Ask the parent and each fork, always through the next node.
    let mut vms = vec!["parent".to_owned()];
    vms.extend(children);
    let mut lines = Vec::new();
    let mut reached = Vec::new();
    for (place, vm) in vms.iter().enumerate() {
        let through = place % 3 + 1;
        ready(&cluster, through, vm)?;
        let given = if place > 0 { GIVEN } else { "" };
        lines.push(shell(&cluster, through, vm, &format!("{WHO}{given}"))?);
        clock_offset(&cluster, through, vm, CLOCK)?;
        let address = published(&cluster, through, vm, PORT)?;
        assert_eq!(
            read_all(address)?.trim(),
            vm,
            "the port leads to another VM"
        );
        reached.push(address.to_string());
    }

    all_differ("the published addresses", &reached)?;
    for (what, length) in [
        ("random", 64),
        ("hostname", 1),
        ("machine-id", 32),
        ("mac", 17),
        ("fork-id", 26),
    ] {
        let of_each = lines.iter().map(|lines| Ok(said(lines, what)?.to_owned()));
        let values = of_each.collect::<anyhow::Result<Vec<_>>>()?;
        let long_enough = values.iter().all(|value| value.len() >= length);
        anyhow::ensure!(long_enough, "{what} has invalid values: {values:?}");
        all_differ(what, &values)?;
    }
    for (place, (vm, lines)) in vms.iter().zip(&lines).enumerate() {
        let shown = cluster.vm(place % 3 + 1, vm)?;
        assert_eq!(said(lines, "hostname")?, vm);
        assert_eq!(said(lines, "fork-id")?, shown["id"]);
        assert_eq!(shown["guest"]["hostname"], **vm, "{shown}");
        assert_eq!(shown["failedSteps"], Value::Array(Vec::new()), "{shown}");
        if place > 0 {
            let id = shown["id"].as_str().context("no id")?;
            let index = place - 1;
            let reported = format!("{id} {vm} {index} {count} parent");
            assert_eq!(said(lines, "hook")?, reported);
            assert_eq!(
                (said(lines, "role")?, said(lines, "key")?),
                ("worker", SECRET)
            );
            assert_eq!(shown["settings"]["role"], "worker");
        }
    }

    // The secret must be in the forks and nowhere else on the hosts.
    let found = files_with(cluster.folder(), SECRET)?;
    anyhow::ensure!(found.is_empty(), "the secret is in {found:?}");
    let found = processes_with(SECRET)?;
    anyhow::ensure!(found.is_empty(), "processes with the secret: {found:?}");
    let found = files_with(cluster.folder(), "worker")?;
    anyhow::ensure!(
        !found.is_empty(),
        "the search does not even find a public setting"
    );
    Ok(())
}

#[test]
fn a_secret_is_only_where_a_program_has_put_it() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    boot(&cluster, 1, &[("parent", &[])])?;
    let elsewhere = tempfile::tempdir()?;
    let mut args = ["parent", "--name", "child"].map(str::to_owned).to_vec();
    for key in ["unread", "read", "stored"] {
        let file = elsewhere.path().join(key);
        fs::write(&file, format!("{key}-{SECRET}.").repeat(20))?;
        args.extend(["--secret".to_owned(), format!("{key}=@{}", file.display())]);
    }
    fork(
        &cluster,
        1,
        &Vec::from_iter(args.iter().map(String::as_str)),
    )?;

    // More programs ask at once than a guest has streams.
    let script = "for i in $(seq 40); do fpguest get read >/dev/null || echo failed & done; wait
                  fpguest get read >/dev/null && fpguest get stored >/dev/shm/stored";
    assert_eq!(shell(&cluster, 1, "child", script)?, "");
    fork(&cluster, 1, &["child", "--name", "grandchild"])?;
    let inherited = shell(&cluster, 1, "grandchild", "fpguest get read 2>&1 || true")?;
    assert!(inherited.contains("no setting or secret"), "{inherited}");

    for vm in ["child", "grandchild"] {
        memory::snapshot(&cluster, vm, vm)?;
    }
    for (key, is_found) in [("unread", false), ("read", false), ("stored", true)] {
        let found = files_with(cluster.folder(), &format!(".{key}-{SECRET}"))?;
        assert_eq!(!found.is_empty(), is_found, "{key}: {found:?}");
    }

    cluster.node(1).fp(&["vm", "restart", "child"])?.success()?;
    ready(&cluster, 1, "child")?;
    assert!(shell(&cluster, 1, "child", "fpguest get unread")?.contains(SECRET));
    Ok(())
}

#[test]
fn a_fork_never_keeps_or_gets_back_its_parents_ssh_host_key() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    boot(&cluster, 1, &[("parent", &[])])?;
    let fp = |words: &str| {
        cluster
            .node(1)
            .fp(&Vec::from_iter(words.split(' ')))?
            .success()
    };
    let keys = |vm: &str| {
        ready(&cluster, 1, vm)?;
        shell(&cluster, 1, vm, "cat /etc/ssh/ssh_host_*_key")
    };
    shell(
        &cluster,
        1,
        "parent",
        "mkdir -p /etc/ssh; echo shared >/etc/ssh/ssh_host_rsa_key",
    )?;
    fp("fork parent --name child --checkpoints")?;
    let own = keys("child")?;
    assert!(
        own.contains("PRIVATE KEY") && !own.contains("shared"),
        "{own}"
    );

    // The undo returns to the parent's snapshot.
    fp("undo child")?;
    let own = keys("child")?;
    assert!(
        own.contains("PRIVATE KEY") && !own.contains("shared"),
        "{own}"
    );
    fp("vm suspend child")?;
    fp("vm resume child")?;
    assert_eq!(keys("child")?, own);

    // The fork's keys stay when it boots, also those that its user has installed.
    fp("fork parent --name rebooted")?;
    keys("rebooted")?;
    shell(
        &cluster,
        1,
        "rebooted",
        "echo mine >/etc/ssh/ssh_host_rsa_key; touch /run/before",
    )?;
    let own = keys("rebooted")?;
    fp("exec rebooted --detach -- reboot")?;
    wait_for("the reboot", TIMEOUT, || {
        Ok(fp("exec rebooted -- test ! -e /run/before").ok())
    })?;
    assert_eq!(keys("rebooted")?, own);
    Ok(())
}

#[test]
fn the_vms_of_a_committed_image_get_their_own_ssh_host_keys() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    boot(&cluster, 1, &[("parent", &[])])?;
    let install = "mkdir -p /etc/ssh; echo shared >/etc/ssh/ssh_host_rsa_key";
    shell(&cluster, 1, "parent", install)?;
    for words in [
        "snapshot create parent golden",
        "image commit golden parent@golden",
        "vm create copy --image golden --no-egress --wait",
    ] {
        cluster
            .node(1)
            .fp(&Vec::from_iter(words.split(' ')))?
            .success()?;
    }

    ready(&cluster, 1, "copy")?;
    let own = shell(&cluster, 1, "copy", "cat /etc/ssh/ssh_host_*_key")?;
    assert!(
        own.contains("PRIVATE KEY") && !own.contains("shared"),
        "{own}"
    );
    Ok(())
}

/// The error of a failed hook is reported. The parent's `--unready` policy decides whether the fork is paused.
#[test]
fn a_failed_hook_is_reported_and_pauses_the_fork_if_requested() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    boot(
        &cluster,
        1,
        &[("free", &[]), ("held", &["--unready", "hold"])],
    )?;
    for (parent, state) in [("free", "running"), ("held", "paused")] {
        let hook = "/etc/forkypig/fork.d/90-fails";
        put_script(&cluster, 1, parent, hook, "echo no luck >&2; exit 3")?;
        cluster
            .node(1)
            .fp(&["fork", parent, "--name", &format!("{parent}-child")])?
            .success()?;
        let child = format!("{parent}-child");
        let shown = wait_for("the failed step to be reported", TIMEOUT, || {
            let shown = cluster.vm(1, &child)?;
            let reported = shown["failedSteps"]
                .as_array()
                .is_some_and(|all| !all.is_empty());
            Ok((reported && shown["state"] == state).then_some(shown))
        })
        .with_context(|| format!("{:?}", cluster.vm(1, &child)))?;
        let step = shown["failedSteps"][0].as_str().context("no step")?;
        for word in ["90-fails", "3", "no luck"] {
            anyhow::ensure!(step.contains(word), "{word:?} is not in {step:?}");
        }
        assert_eq!(cluster.vm(1, parent)?["state"], "running");
    }
    // A fork that was paused can be resumed and used.
    cluster
        .node(1)
        .fp(&["vm", "resume", "held-child"])?
        .success()?;
    let hostname = shell(&cluster, 1, "held-child", "hostname")?;
    assert_eq!(hostname.trim(), "held-child");
    Ok(())
}

#[test]
fn commands_wait_for_hooks_and_a_failed_hook_fails_its_item() -> anyhow::Result<()> {
    // With several nodes, a map's programs take another way to their guests.
    let cluster = Cluster::with_guests(2)?;
    boot(&cluster, 1, &[("v", &[])])?;
    let fp = |words: &str| cluster.node(1).fp(&Vec::from_iter(words.split(' ')));
    let set_hook = |script| put_script(&cluster, 1, "v", "/etc/forkypig/fork.d/seed", script);
    shell(&cluster, 1, "v", "echo inherited >/root/seed")?;

    // A program that the hook leaves running holds nothing up, and may go on writing errors.
    set_hook(
        "sleep 2; echo $FP_NAME >/root/seed; (while echo alive >&2; do sleep 1; done; rm /root/seed) &",
    )?;
    fp("fork v --name a")?.success()?;
    // This fork is taken during its parent's hook.
    fp("fork a --name b")?.success()?;
    let copy = cluster.folder().join("seed");
    fp(&format!("cp a:/root/seed {}", copy.display()))?.success()?;
    assert_eq!(fs::read_to_string(copy)?, "a\n");
    let twice = "cat /root/seed; sleep 2; cat /root/seed";
    assert_eq!(shell(&cluster, 1, "b", twice)?, "b\nb\n");

    // The hooks' work is also there after an early suspension, in a temporary fork, and after an undo of the first step.
    fp("fork v --name early --checkpoints")?.success()?;
    assert_eq!(fp("exec early --in-fork -- cat /root/seed")?.out, "early\n");
    shell(&cluster, 1, "early", "echo changed >/root/seed")?;
    for command in ["undo early", "vm suspend early", "vm resume early"] {
        fp(command)?.success()?;
    }
    assert_eq!(shell(&cluster, 1, "early", "cat /root/seed")?, "early\n");

    let map = fp("map v -n 2 -- cat /root/seed")?;
    assert!(map.code == 0 && !map.out.contains("inherited"), "{map:?}");

    set_hook("echo no luck >&2; exit 3")?;
    let map = fp("map v -n 2 -- cat /root/seed")?;
    assert!(map.code != 0 && !map.out.contains("inherited"), "{map:?}");
    let is_named = map.err.contains("hook seed has failed") && map.err.contains("no luck");
    assert!(is_named && map.err.contains("2 failed"), "{map:?}");

    // The user can still look for the cause.
    fp("fork v --name c")?.success()?;
    assert_eq!(shell(&cluster, 1, "c", "cat /root/seed")?, "inherited\n");
    Ok(())
}
