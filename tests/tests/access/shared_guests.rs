//! Sharing a running VM or snapshot: other users can work in it and fork it through any node until sharing stops. Their
//! forks stay. Revoking a certificate ends its consoles and programs.

use harness::{
    cluster::{Cluster, TIMEOUT, signal},
    guests::{boot, exec, ready, shell},
    session::Session,
    users::Users,
    wait_for,
};
use rustix::process::Signal;

/// Counts the guest's processes that have `word` among their arguments.
fn running(cluster: &Cluster, vm: &str, word: &str) -> anyhow::Result<usize> {
    let (head, tail) = word.split_at(1);
    let look = format!("busybox ps -o args | grep -c '[{head}]{tail}' || true");
    Ok(shell(cluster, 1, vm, &look)?.trim().parse()?)
}

#[test]
fn a_shared_vm_can_be_used_and_forked_until_sharing_stops() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(2)?;
    let users = [("ann", "operator", "ann"), ("bob", "operator", "bob")];
    let users = Users::of(&cluster, &users)?;
    boot(
        &cluster,
        1,
        &[("web", &["--node", "node2", "--owner", "ann"])],
    )?;
    let (near, far) = (cluster.node(2), cluster.node(1));
    let run = |name: &str, args: &[&str]| users.run(far, name, args);
    let hidden = ["there is no VM \"ann/web\""];
    let uses: [&[&str]; 6] = [
        &["exec", "ann/web", "--", "true"],
        &["logs", "ann/web"],
        &["console", "ann/web"],
        &["cp", "ann/web:/etc", "/nowhere"],
        &["fork", "ann/web"],
        &["snapshot", "create", "ann/web", "mine"],
    ];
    for args in uses {
        run("bob", args)?.refused(&hidden)?;
    }

    let share = ["share", "vm", "web", "--with", "bob"];
    run("ann", &share)?.success()?;
    run("bob", uses[0])?.success()?;
    let session = |name, agent, args: &[&str]| users.session(agent, name, args);
    let cat = |name, agent, vm: &str, mark: &str| -> anyhow::Result<Session> {
        let script = format!("echo up; cat; : {mark}");
        let mut cat = session(name, agent, &["exec", "-i", vm, "--", "sh", "-c", &script])?;
        cat.wait_for("up\n")?;
        Ok(cat)
    };
    let mut cut = [
        cat("bob", near, "ann/web", "bobs")?,
        cat("bob", far, "ann/web", "bobs")?,
        session("bob", far, &["logs", "-f", "ann/web"])?,
        session("bob", far, &["console", "ann/web"])?,
    ];
    let mut anns = cat("ann", far, "web", "anns")?;
    // A client that does not read its output is disconnected, too.
    let flood = [
        "exec",
        "-i",
        "ann/web",
        "--",
        "sh",
        "-c",
        "yes flood; : bobs",
    ];
    let mut deaf = session("bob", far, &flood)?;
    deaf.wait_for("flood")?;
    signal(deaf.pid(), Signal::STOP)?;
    cut[3].ask("together")?;
    cut[2].wait_for("together")?;
    // A shell may appear as two processes.
    assert!(running(&cluster, "web", "bobs")? >= 3);
    let forked = users.json(far, "bob", &["fork", "ann/web"])?;
    assert_eq!(forked["children"][0]["name"], "web-1", "{forked}");
    ready(&cluster, 1, "web-1")?;

    run("ann", &[&share[..], &["--stop"]].concat())?.success()?;
    for one in cut {
        let (code, problem) = one.end()?;
        assert_eq!(code, Some(1), "{problem}");
        assert!(problem.contains(hidden[0]), "{problem}");
    }
    wait_for("Bob's processes in the guest to end", TIMEOUT, || {
        Ok((running(&cluster, "web", "bobs")? == 0).then_some(()))
    })?;
    for args in uses {
        run("bob", args)?.refused(&hidden)?;
    }
    // Sessions of the owner continue.
    anns.send("still here\n")?;
    anns.wait_for("still here")?;

    // Bob's fork stays his, and no longer shows its parent to him. Ann cannot see the fork.
    let child = users.json(far, "bob", &["vm", "show", "web-1"])?;
    assert_eq!(
        (&child["owner"], &child["parentHidden"], &child["parent"]),
        (&"bob".into(), &true.into(), &"".into())
    );
    assert!(!child.to_string().contains("ann"), "{child}");
    let tree = run("bob", &["tree"])?.out;
    assert!(tree.contains("(hidden)"), "{tree}");
    run("ann", &["exec", "web-1", "--", "true"])?.refused(&["there is no VM \"web-1\""])?;
    run("bob", &["exec", "web-1", "--", "true"])?.success()?;

    // Share only a snapshot. Its forks are named after the snapshot, because the VM is hidden.
    run("ann", &["snapshot", "create", "web", "gold"])?.success()?;
    let gold = users.json(far, "ann", &["snapshot", "show", "gold"])?;
    let gold = gold["id"].as_str().unwrap_or_default();
    for name in [gold, "ann/gold"] {
        let fork = format!("@{name}");
        let refused = format!("there is no snapshot {name:?}");
        run("bob", &["fork", &fork])?.refused(&[&refused])?;
        run("bob", &["snapshot", "show", name])?.refused(&[&refused])?;
    }
    // Bob cannot see Ann's operations.
    let operations = users.json(far, "ann", &["op", "ls"])?;
    let operation = operations["items"][0]["id"].as_str().unwrap_or_default();
    assert_eq!(operations["items"][0]["kind"], "snapshot", "{operations}");
    for action in ["show", "cancel"] {
        run("bob", &["op", action, operation])?.refused(&["there is no operation"])?;
    }
    let bobs = users.json(far, "bob", &["op", "ls"])?.to_string();
    assert!(!bobs.contains(operation) && !bobs.contains("ann"), "{bobs}");
    run("ann", &["share", "snapshot", "gold", "--with", "everyone"])?.success()?;
    let forked = users.json(far, "bob", &["fork", "@ann/gold"])?;
    assert_eq!(forked["children"][0]["name"], "gold-1", "{forked}");
    ready(&cluster, 1, "gold-1")?;
    // The fork has all of the parent's memory, so Ann's programs continue in it.
    assert_eq!(exec(&cluster, 1, "gold-1", &["hostname"])?.trim(), "gold-1");
    let shown = users.json(far, "bob", &["snapshot", "show", "ann/gold"])?;
    assert_eq!(
        (&shown["vmHidden"], &shown["vm"], &shown["vmName"]),
        (&true.into(), &"".into(), &"".into())
    );
    run("ann", &["snapshot", "rm", "gold"])?.refused(&["1 of other owners"])?;
    run("bob", &["snapshot", "rm", "ann/gold"])?.refused(&["belongs to another owner"])?;

    // The quota counts all children of a fork together.
    cluster
        .node(1)
        .fp(&["quota", "set", "bob", "--vms", "3"])?
        .success()?;
    run("bob", &["fork", "web-1", "-n", "2"])?
        .refused(&["2 of 3 VMs are used, and 2 more asked for"])?;
    assert_eq!(
        users.json(far, "bob", &["quota", "show"])?["used"]["vms"],
        2
    );
    run("bob", &["fork", "web-1"])?.success()?;

    // A revoked certificate ends what its owner has open.
    let mut console = session("ann", near, &["console", "web"])?;
    console.ask("listening")?;
    assert!(running(&cluster, "web", "anns")? > 0);
    let revoke = ["cert", "revoke", "ann"];
    cluster.node(1).fp(&revoke)?.success()?;
    for one in [anns, console] {
        let (code, problem) = one.end()?;
        assert_eq!(code, Some(1), "{problem}");
        assert!(problem.contains("was revoked"), "{problem}");
    }
    wait_for("Ann's program in the guest to end", TIMEOUT, || {
        Ok((running(&cluster, "web", "anns")? == 0).then_some(()))
    })
}
