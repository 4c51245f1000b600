//! Groups: VMs that share a private network and are forked together, at one instant.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, is_alive, signal},
    fpagent,
    guests::{boot, put_script, ready, shell},
    lineage::fork,
    processes, wait_for,
};
use rustix::process::Signal;
use serde_json::Value;

/// Script of the guest `db`: returns each number that it receives, and logs the number with the sender's name.
const DB: &str = "while read -r n who; do echo $n $who >>/run/got; echo $n; done";
/// Script of the guest `web`: sends increasing numbers with its own hostname, and waits for each to come back.
/// Keeps both guests busy, unless the file `/run/slow` exists. Reads the hostname twice: the shell reads byte by byte,
/// so a fork in between gives it a mix of two names.
const WEB: &str = "n=0 name=/proc/sys/kernel/hostname
while :; do
    n=$((n + 1))
    until read -r who <$name; read -r again <$name; [ $who = $again ]; do :; done
    echo $n $who >>/run/sent; echo $n $who
    read -r back || exit 1
    echo $back >>/run/back
    [ ! -e /run/slow ] || sleep 0.2
done";

/// Creates a group of two members that talk over one TCP connection.
fn group(cluster: &Cluster, name: &str, db: &str, web: &str) -> anyhow::Result<()> {
    boot(
        cluster,
        1,
        &[(db, &["--group", name]), (web, &["--group", name])],
    )?;
    put_script(cluster, 1, db, "/run/db", DB)?;
    put_script(cluster, 1, web, "/run/web", WEB)?;
    let listen = "setsid busybox nc -ll -p 7000 -e /run/db >/dev/null 2>&1 </dev/null &";
    shell(cluster, 1, db, listen)?;
    // db is the first member, so its address is 10.87.0.1.
    let ask = "for i in $(seq 50); do busybox nc -w 1 10.87.0.1 7000 </dev/null >/dev/null && break; sleep 0.1; done
        setsid busybox nc 10.87.0.1 7000 -e /run/web >/run/nc 2>&1 </dev/null &";
    shell(cluster, 1, web, ask)?;
    continues(cluster, web)
}

/// Sends one ping, which must be answered. By default, Linux would drop it after 3 s without an answer to ARP.
fn reaches(cluster: &Cluster, vm: &str, address: &str) -> anyhow::Result<()> {
    let seconds = TIMEOUT.as_secs() / 2;
    let ping = format!(
        "for limit in /proc/sys/net/ipv4/neigh/*/mcast_solicit; do echo {seconds} >$limit; done
        busybox ping -c 1 -W {seconds} {address}"
    );
    shell(cluster, 1, vm, &ping).map(drop)
}

fn lines(cluster: &Cluster, vm: &str, file: &str) -> anyhow::Result<Vec<String>> {
    let text = shell(cluster, 1, vm, &format!("cat {file} 2>/dev/null; :"))?;
    Ok(text.lines().map(str::to_owned).collect())
}

/// Counts the numbers that came back to `web`.
fn back(cluster: &Cluster, web: &str) -> anyhow::Result<usize> {
    let count = shell(cluster, 1, web, "wc -l </run/back 2>/dev/null || echo 0")?;
    count.trim().parse().with_context(|| format!("{count:?}"))
}

/// Waits until more numbers have come back to `web`.
fn continues(cluster: &Cluster, web: &str) -> anyhow::Result<()> {
    let before = back(cluster, web)?;
    wait_for(
        &format!("the connection of {web} to make progress"),
        TIMEOUT,
        || Ok((back(cluster, web)? > before + 3).then_some(())),
    )
}

/// Checks the logs of a pair: every number was sent, received and returned once and in order, and only between these
/// two. `names` are the hostnames that `web` had, in order. Returns how many numbers `db` received.
fn agree(cluster: &Cluster, (db, web): (&str, &str), names: &[&str]) -> anyhow::Result<usize> {
    // Read the logs in this order: a log that is read later can only contain more.
    let back = lines(cluster, web, "/run/back")?;
    let got = lines(cluster, db, "/run/got")?;
    let sent = lines(cluster, web, "/run/sent")?;
    for (index, number) in back.iter().enumerate() {
        anyhow::ensure!(
            *number == (index + 1).to_string(),
            "{web}: {number} came back at position {index}"
        );
    }
    anyhow::ensure!(
        back.len() <= got.len() && got.len() <= sent.len(),
        "{web}: {} numbers came back, {} arrived at {db}, {} were sent",
        back.len(),
        got.len(),
        sent.len()
    );
    anyhow::ensure!(
        sent.starts_with(&got),
        "{db} received something that {web} did not send"
    );
    let mut seen: Vec<&str> = Vec::new();
    for (index, line) in sent.iter().enumerate() {
        let (number, name) = line.split_once(' ').with_context(|| format!("{line:?}"))?;
        anyhow::ensure!(
            number == (index + 1).to_string(),
            "{web} sent {line:?} at position {index}"
        );
        if seen.last() != Some(&name) {
            seen.push(name);
        }
    }
    anyhow::ensure!(
        seen == names,
        "the hostnames of {web} were {seen:?}, not {names:?}"
    );
    Ok(got.len())
}

fn fork_group(cluster: &Cluster, args: &[&str]) -> anyhow::Result<Value> {
    let forked = cluster.node(1).json(&[&["group", "fork"], args].concat())?;
    println!(
        "group paused for {} ms: {}",
        forked["pauseMs"],
        forked["members"]
            .as_array()
            .context("no members")?
            .iter()
            .map(|member| format!("{} {} ms", member["name"], member["pauseMs"]))
            .collect::<Vec<_>>()
            .join(", ")
    );
    Ok(forked)
}

/// Returns the process ids of a node's virtual switch.
fn switches(data: &Path) -> anyhow::Result<Vec<u32>> {
    let socket = fs::canonicalize(data)?.join("run/switch.sock");
    let text = fs::read_to_string("/proc/net/unix")?;
    let inodes: BTreeSet<String> = text
        .lines()
        .filter(|line| line.ends_with("switch.sock"))
        .filter_map(|line| line.split_whitespace().nth(6).map(str::to_owned))
        .map(|inode| format!("socket:[{inode}]"))
        .collect();
    anyhow::ensure!(
        socket.parent().is_some_and(Path::exists),
        "the node has no run directory"
    );
    let mut found = Vec::new();
    for (pid, line) in processes::all("cmdline")? {
        let words: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
        if words.get(1) != Some(&&b"switch"[..]) {
            continue;
        }
        // The switch may have ended meanwhile.
        let Ok(files) = fs::read_dir(format!("/proc/{pid}/fd")) else {
            continue;
        };
        let holds = files.flatten().any(|file| {
            fs::read_link(file.path()).is_ok_and(|to| inodes.contains(&*to.to_string_lossy()))
        });
        // The log file shows which node the switch belongs to.
        let log = fs::read_link(format!("/proc/{pid}/fd/1")).unwrap_or_default();
        let ours = log == fs::canonicalize(data)?.join("run/switch.log");
        if holds && ours {
            found.push(pid);
        }
    }
    Ok(found)
}

#[test]
fn a_group_is_forked_at_one_instant_and_copies_are_isolated() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    let node = cluster.node(1);
    group(&cluster, "app", "db", "web")?;
    let shown = node.json(&["group", "show", "app"])?;
    assert_eq!(shown["members"][1]["name"], "web", "{shown}");
    assert_eq!(shown["members"][1]["address"], "10.87.0.2");
    let single = node.json(&["fork", "db", "--name", "warm-up"])?;
    println!("fork of one member paused it for {} ms", single["pauseMs"]);
    node.fp(&["vm", "rm", "--force", "warm-up"])?.success()?;

    let forked = fork_group(&cluster, &["app", "-n", "2"])?;
    // Only app-1 is forked again, and must have messages in transit then.
    for web in ["web", "web-2"] {
        shell(&cluster, 1, web, ": >/run/slow")?;
    }
    let copies = forked["copies"].as_array().context("no copies")?;
    assert_eq!(copies.len(), 2, "{forked}");
    for copy in copies {
        assert_eq!(copy["error"], "", "{copy}");
    }
    for web in ["web", "web-1", "web-2"] {
        continues(&cluster, web)?;
    }
    // Fork a copy, too, while all connections are in use.
    fork_group(&cluster, &["app-1", "--name", "again"])?;
    for web in ["web-1", "again-web-1"] {
        shell(&cluster, 1, web, ": >/run/slow")?;
    }
    for web in ["web", "web-1", "web-2", "again-web-1"] {
        continues(&cluster, web)?;
    }
    let all: [(_, &[&str]); 4] = [
        (("db", "web"), &["web"]),
        (("db-1", "web-1"), &["web", "web-1"]),
        (("db-2", "web-2"), &["web", "web-2"]),
        (
            ("again-db-1", "again-web-1"),
            &["web", "web-1", "again-web-1"],
        ),
    ];
    let mut counts = Vec::new();
    for (pair, names) in all {
        counts.push(agree(&cluster, pair, names)?);
    }
    println!("numbers received: {counts:?}");
    let listed = node.json(&["group", "ls"])?;
    let names: Vec<&str> = listed["items"]
        .as_array()
        .context("no items")?
        .iter()
        .filter_map(|group| group["name"].as_str())
        .collect();
    assert_eq!(names, ["again", "app", "app-1", "app-2"]);

    // Deleting a copy does not affect the connections of the parent and of other copies.
    node.fp(&["group", "rm", "app-2"])?
        .refused(&["running", "--force"])?;
    node.fp(&["group", "rm", "app-2", "--force"])?.success()?;
    node.fp(&["vm", "rm", "db-1", "--force"])?.success()?;
    for web in ["web", "again-web-1"] {
        continues(&cluster, web)?;
    }
    node.fp(&["group", "show", "app-2"])?
        .refused(&["no group"])?;
    Ok(())
}

#[test]
fn members_reach_only_each_other_and_the_switch_is_restarted() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(1)?;
    group(&cluster, "app", "db", "web")?;
    shell(&cluster, 1, "web", ": >/run/slow")?;
    boot(
        &cluster,
        1,
        &[("other", &["--group", "other"]), ("alone", &[])],
    )?;
    let ping = |vm: &str, to: &str| -> anyhow::Result<bool> {
        let ping = format!("busybox ping -c 1 -W 2 {to} >/dev/null 2>&1 && echo yes || echo no");
        Ok(shell(&cluster, 1, vm, &ping)?.trim() == "yes")
    };
    reaches(&cluster, "web", "10.87.0.1")?;
    reaches(&cluster, "db", "10.87.0.2")?;
    // `other` has the first address in its own group, and is alone there.
    assert!(
        !ping("other", "10.87.0.2")?,
        "a member of another group is reachable"
    );
    assert!(
        !ping("alone", "10.87.0.1")?,
        "a member is reachable from a VM outside the group"
    );

    // A fork of a single member is not in the group.
    let alone = fork(&cluster, 1, &["web", "--name", "left"])?;
    println!("fork of one member: {alone:?}");
    ready(&cluster, 1, "left")?;
    assert!(
        !ping("left", "10.87.0.1")?,
        "a fork of one member reaches the group of its parent"
    );
    let left = cluster.vm(1, "left")?;
    assert_eq!(left["group"], "", "{left}");
    continues(&cluster, "web")?;

    // The agent restarts a switch that was killed.
    let data = cluster.node(1).data.clone();
    let one = switches(&data)?;
    assert_eq!(one.len(), 1, "{one:?}");
    signal(one[0], Signal::KILL)?;
    continues(&cluster, "web")?;
    let other = switches(&data)?;
    assert!(other.len() == 1 && other != one, "{one:?}, {other:?}");
    let user = fs::read_to_string(format!("/proc/{}/status", other[0]))?;
    let uid = user
        .lines()
        .find(|line| line.starts_with("Uid:"))
        .context("no Uid in the status of the switch")?;
    assert!(!uid.split_whitespace().any(|id| id == "0"), "{uid}");

    // The switch survives the agent, and the next agent uses the same switch.
    let noted = || fs::read_to_string("/proc/uptime");
    println!("killing the agent at {}", noted()?.trim());
    cluster.node_mut(1).kill()?;
    std::thread::sleep(Duration::from_secs(1));
    assert!(is_alive(other[0]));
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    continues(&cluster, "web")?;
    assert_eq!(switches(&data)?, other);

    for vm in ["left", "alone"] {
        cluster
            .node(1)
            .fp(&["vm", "rm", vm, "--force"])?
            .success()?;
    }
    for group in ["app", "other"] {
        cluster
            .node(1)
            .fp(&["group", "rm", group, "--force"])?
            .success()?;
    }
    wait_for("the switch to end after the last member", TIMEOUT, || {
        Ok((switches(&data)?.is_empty() && !data.join("run/switch.sock").exists()).then_some(()))
    })?;
    wait_for("all processes to end", TIMEOUT, || {
        Ok(cluster.processes()?.is_empty().then_some(()))
    })
}

#[test]
fn a_reset_aborts_the_connections_that_a_suspension_keeps() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    let node = cluster.node(1);
    boot(
        &cluster,
        1,
        &[("db", &["--group", "app"]), ("web", &["--group", "app"])],
    )?;
    let detached = |vm, script| {
        node.fp(&["exec", vm, "--detach", "--", "sh", "-c", script])?
            .success()
    };
    detached("db", "sleep 9999 | busybox nc -l -p 7000 >/run/got")?;
    shell(
        &cluster,
        1,
        "db",
        "until grep -q :1B58 /proc/net/tcp*; do sleep 0.1; done",
    )?;
    detached(
        "web",
        ": >>/run/out; tail -f /run/out | { busybox nc 10.87.0.1 7000; touch /run/ended; }",
    )?;
    let send = |line: &str| {
        shell(&cluster, 1, "web", &format!("echo {line} >>/run/out"))?;
        wait_for(line, TIMEOUT, || {
            Ok(lines(&cluster, "db", "/run/got")?
                .pop()
                .filter(|last| last == line))
        })
    };

    send("first")?;
    node.json(&["snapshot", "create", "web", "early"])?;
    send("undone")?;
    node.json(&["vm", "reset", "web", "--to", "early", "--paused"])?;

    // The copy is made before the guest has learnt of the reset.
    node.json(&["group", "fork", "app", "--name", "k"])?;
    for vm in ["k-web", "web"] {
        node.json(&["vm", "resume", vm])?;
        shell(&cluster, 1, vm, "! grep ':1B58 01' /proc/net/tcp*")?;
    }
    shell(
        &cluster,
        1,
        "web",
        "echo longer-than-what-was-undone >>/run/out",
    )?;
    wait_for("the connection's end", TIMEOUT, || {
        assert_eq!(lines(&cluster, "db", "/run/got")?, ["first", "undone"]);
        Ok(shell(&cluster, 1, "web", "test -e /run/ended").ok())
    })?;

    detached("db", "sleep 9999 | busybox nc -l -p 7001 >/run/got")?;
    shell(
        &cluster,
        1,
        "db",
        "until grep -q :1B59 /proc/net/tcp*; do sleep 0.1; done",
    )?;
    detached("web", "tail -f /run/out | busybox nc 10.87.0.1 7001")?;
    send("again")?;
    node.json(&["vm", "suspend", "web"])?;
    node.json(&["vm", "resume", "web"])?;
    send("resumed").map(drop)
}

#[test]
fn a_reset_aborts_a_connection_that_waits_to_be_accepted() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    let node = cluster.node(1);
    let member: &[&str] = &["--group", "app"];
    boot(&cluster, 1, &[("db", member), ("web", member)])?;

    // The server is stopped, so that it accepts nothing.
    shell(
        &cluster,
        1,
        "db",
        "httpd -p 7000 -h / && killall -STOP httpd",
    )?;
    // Addresses that a user has added lead through the group's network, too.
    shell(&cluster, 1, "db", "ip address add 192.168.5.1/24 dev eth1")?;
    shell(&cluster, 1, "web", "ip address add 192.168.5.2/24 dev eth1")?;
    let client = "sleep 9999 | busybox nc 192.168.5.1 7000";
    node.fp(&["exec", "web", "--detach", "--", "sh", "-c", client])?
        .success()?;
    let connected = "until grep -q ':1B58 .* 01 ' /proc/net/tcp*; do sleep 0.1; done";
    shell(&cluster, 1, "db", connected)?;

    node.json(&["snapshot", "create", "db", "waiting"])?;
    let reset = node.fp(&["vm", "reset", "db", "--to", "waiting"])?;
    assert_eq!((reset.code, reset.err.as_str()), (0, ""));
    shell(
        &cluster,
        1,
        "db",
        "! grep ':1B58 .* 01 ' /proc/net/tcp* && killall -CONT httpd",
    )?;
    // The server still accepts.
    shell(
        &cluster,
        1,
        "web",
        "wget -q -O /dev/null http://10.87.0.1:7000/etc/passwd",
    )
    .map(drop)
}

#[test]
fn an_undo_in_a_copy_takes_back_the_last_step() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    let node = cluster.node(1);
    boot(&cluster, 1, &[("db", &["--group", "app", "--checkpoints"])])?;
    shell(&cluster, 1, "db", "echo 1 >/run/v")?;
    shell(&cluster, 1, "db", "echo 2 >/run/v")?;
    node.json(&["group", "fork", "app", "--name", "k"])?;

    node.json(&["undo", "k-db"])?;
    assert_eq!(lines(&cluster, "k-db", "/run/v")?, ["1"]);
    let tried = node.fp(&["exec", "db", "--in-fork", "--network", "--", "true"])?;
    assert!(
        tried.err.contains("other members of group app"),
        "{tried:?}"
    );

    let bisect = |source| node.fp(&["bisect", source, "--network", "--", "grep", "1", "/run/v"]);
    bisect("db")?.refused(&["group app", "db~0"])?;
    Ok(())
}

#[test]
fn a_new_member_takes_no_address_of_one_that_a_backup_lacks() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(1)?;
    let create = |name| {
        [
            "vm", "create", name, "--image", "minimal", "--group", "app", "--wait",
        ]
    };
    let backup = cluster.folder().join("backup").display().to_string();
    cluster.node(1).json(&create("db"))?;
    cluster.node(1).fp(&["backup", &backup])?.success()?;
    cluster.node(1).json(&create("late"))?;

    cluster.node_mut(1).terminate()?;
    let data = cluster.node(1).data.display().to_string();
    fpagent::run(None, &["restore", &backup, "--data-dir", &data, "--yes"])?.success()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    cluster.wait_online(1)?;
    cluster
        .node(1)
        .fp(&create("cache"))?
        .refused(&["the restored backup lacks"])
}

#[test]
fn members_stay_on_one_node() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(2)?;
    boot(
        &cluster,
        1,
        &[
            ("db", &["--group", "app", "--node", "node2"]),
            ("web", &["--group", "app", "--machine", "q35"]),
        ],
    )?;
    let node = cluster.node(1);
    for vm in ["db", "web"] {
        assert_eq!(cluster.vm(1, vm)?["node"], "node2");
    }
    let elsewhere = [
        "vm", "create", "x", "--image", "guest", "--group", "app", "--node", "node1",
    ];
    node.fp(&elsewhere)?.refused(&["node2", "live together"])?;
    node.fp(&["vm", "move", "db", "--node", "node1"])?
        .refused(&["group \"app\"", "stay on one node"])?;

    // A member reaches its network again after a reset, a suspend and a restart.
    let ping = || reaches(&cluster, "web", "10.87.0.1");
    ping()?;
    node.fp(&["snapshot", "create", "web", "then"])?.success()?;
    node.fp(&["vm", "reset", "web", "--to", "then"])?
        .success()?;
    ping()?;
    node.fp(&["vm", "reset", "db", "--to", "then"])?
        .refused(&["member 1"])?;
    node.fp(&["vm", "suspend", "web"])?.success()?;
    node.fp(&["group", "fork", "app"])?
        .refused(&["suspended"])?;
    node.fp(&["vm", "resume", "web"])?.success()?;
    ping()?;
    node.fp(&["vm", "restart", "web"])?.success()?;
    ready(&cluster, 1, "web")?;
    ping()?;

    // If the name of a copy is taken, nothing is created.
    node.fp(&["group", "fork", "app", "--name", "app"])?
        .refused(&["group \"app\""])?;
    let forked = fork_group(&cluster, &["app"])?;
    assert_eq!(forked["copies"][0]["name"], "app-1", "{forked}");
    let next = fork_group(&cluster, &["app"])?;
    assert_eq!(next["copies"][0]["name"], "app-2", "{next}");

    // A drain reports which VMs cannot be moved, and why.
    node.fp(&[
        "vm", "create", "free", "--image", "guest", "--node", "node2", "--wait",
    ])?
    .success()?;
    node.fp(&["node", "drain", "node2", "--force", "--timeout", "20s"])?;
    let drained = wait_for("the drain to report the VMs that stay", TIMEOUT, || {
        let shown = node.json(&["node", "show", "node2"])?;
        let stays = shown["drain"]["stays"].as_array().map_or(0, Vec::len);
        Ok((stays == 6).then_some(shown))
    })?;
    let stays = drained["drain"]["stays"].to_string();
    assert!(stays.contains("stay on one node"), "{stays}");
    wait_for("the VM outside the group to be moved", TIMEOUT, || {
        Ok((cluster.vm(1, "free")?["node"] == "node1").then_some(()))
    })?;
    node.fp(&["node", "uncordon", "node2"])?.success()
}
