//! What a guest's processor offers, who may ask for more, and what `vm show` and `doctor` say about isolation.

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    guests::{boot, shell},
    users::Users,
    wait_for,
};
use serde_json::{Value, json};

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

fn can_nest(cluster: &Cluster, vm: &str) -> anyhow::Result<bool> {
    let flags = shell(cluster, 1, vm, "grep flags /proc/cpuinfo")?;
    Ok(flags
        .split_whitespace()
        .any(|flag| ["vmx", "svm"].contains(&flag)))
}

/// Returns one check of `doctor` with these options.
fn check(cluster: &Cluster, options: &str, name: &str) -> anyhow::Result<Value> {
    let answer = cluster.node(1).fp(&words(&format!("doctor {options}")))?;
    let report: Value = serde_json::from_str(&answer.out)?;
    let mut checks = report["items"].as_array().into_iter().flatten();
    let found = checks.find(|check| check["name"] == name);
    found
        .cloned()
        .with_context(|| format!("no check {name} in {report}"))
}

/// The emulated processor has nested virtualization on every host.
#[test]
fn only_a_guest_that_asks_sees_nested_virtualization() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    let plain = words("--accel tcg --cpu-model max,la57=off,+svm,pmu=on");
    let nested = words("--accel tcg --nested");
    boot(&cluster, 1, &[("plain", &plain), ("nested", &nested)])?;

    for (vm, expected) in [("plain", false), ("nested", true)] {
        let fork = format!("{vm}-1");
        cluster.node(1).fp(&["fork", vm])?.success()?;
        assert_eq!(can_nest(&cluster, &fork)?, expected, "{vm}");

        let shown = cluster.vm(1, &fork)?;
        assert_eq!(shown["nested"], expected);
        assert_eq!(shown["emulated"], true);
    }
    let text = cluster.node(1).fp(&["vm", "show", "plain"])?.out;
    assert!(text.contains("no security boundary"), "{text}");
    Ok(())
}

#[test]
fn an_administrator_limits_owners_and_doctor_lists_what_is_open() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(1)?;
    let users = Users::of(&cluster, &[("ann", "operator", "ann")])?;
    let node = cluster.node(1);
    let admin = |command| node.json(&words(command));
    let ann = |command| users.run(node, "ann", &words(command));

    let default = json!([{"owner": "everyone", "nested": "on-request", "emulation": "on-request"}]);
    assert_eq!(admin("limit isolation")?["items"], default);
    assert_eq!(check(&cluster, "-o json", "isolation")?["result"], "ok");

    admin("vm create lab --image minimal --accel tcg --nested --wait")?;
    admin("snapshot create lab s")?;
    admin("share snapshot s --with everyone")?;
    admin("share image minimal --with everyone")?;
    let open = check(&cluster, "--untrusted -o json", "nested")?;
    assert_eq!(open["result"], "failed");
    assert_eq!(open["objects"], json!(["lab"]));
    assert_eq!(node.fp(&["doctor", "--untrusted"])?.code, 1);

    admin("limit isolation everyone --nested never")?;
    ann("vm create a --image minimal --nested")?.refused(&["forbidden for owner ann"])?;
    ann("fork @s")?.refused(&["must not have", "--boot-disk"])?;
    ann("limit isolation ann --nested always")?.refused(&["admin"])?;
    ann("doctor --untrusted")?.refused(&["only administrators"])?;
    admin("limit isolation ann --emulation never")?;
    ann("vm create a --image minimal --accel tcg")?.refused(&["node1 would emulate it"])?;

    admin("vm rm --force lab")?;
    assert_eq!(
        check(&cluster, "--untrusted -o json", "nested")?["result"],
        "ok"
    );
    assert_eq!(
        check(&cluster, "--untrusted -o json", "egress")?["result"],
        "ok"
    );
    admin("limit rm everyone")?;
    for (name, close) in [
        ("egress", "limit set everyone --egress public"),
        (
            "quotas",
            "quota set ann --vms 1 --cpus 1 --memory 1G --disk 1G",
        ),
    ] {
        assert_eq!(
            check(&cluster, "--untrusted -o json", name)?["result"],
            "failed"
        );
        admin(close)?;
        assert_eq!(
            check(&cluster, "--untrusted -o json", name)?["result"],
            "ok"
        );
    }

    // The limits outlive the agent that has set the defaults. Without KVM's module, any node can offer the feature.
    cluster.node_mut(1).restart_with(&["--nested", "on"])?;
    let limits = cluster.node(1).json(&words("limit isolation"))?;
    assert_eq!(limits["items"][1]["nested"], "never", "{limits}");
    if check(&cluster, "--untrusted -o json", "kvm-nested")?["result"] != "ok" {
        wait_for("the node to report its setting", TIMEOUT, || {
            let nested = check(&cluster, "--untrusted -o json", "nested")?;
            Ok((nested["result"] == "failed").then_some(()))
        })?;
        let offered = cluster
            .node(1)
            .json(&words("vm create b --image minimal"))?;
        assert_eq!(offered["nested"], true);
    }
    Ok(())
}
