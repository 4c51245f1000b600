//! What the guests of other owners may do, and the size limit.

use harness::{
    cluster::{Cluster, TIMEOUT},
    space::json,
    users::Users,
    wait_for,
};

use super::support::*;

#[test]
fn a_guest_has_only_the_rights_and_the_space_that_it_was_given() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(2)?;
    run(&cluster, "volume create work --node node2 --size 4M")?;
    boot(&cluster, "a", "--node node1")?;
    sh(&cluster, "a", "echo first >/work/file")?;
    run(&cluster, "snapshot create a base")?;

    run(
        &cluster,
        "fork @base --name reader --node node1 --volume /work=work:ro",
    )?;
    assert_eq!(sh(&cluster, "reader", "cat /work/file")?, "first");
    let refused = attempt(
        &cluster,
        "reader",
        "mount -o remount,rw /work; rm -f /work/file",
    )?;
    assert!(refused.contains("Read-only"), "{refused}");

    check_other_owner(&cluster)?;
    check_size_limit(&cluster)
}

fn check_other_owner(cluster: &Cluster) -> anyhow::Result<()> {
    let users = Users::of(cluster, &[("ann", "operator", "ann")])?;
    let fork = |name| {
        users.json(
            cluster.node(1),
            "ann",
            &["fork", "@admin/base", "--name", name, "--node", "node1"],
        )
    };
    run(cluster, "share snapshot base --with ann")?;

    let warnings = fork("stranger")?["warnings"].to_string();
    assert!(warnings.contains("/work is not mounted"), "{warnings}");
    assert!(!attempt(cluster, "ann/stranger", "cat /work/file")?.contains("first"));

    run(cluster, "share volume work --with ann --writable")?;
    assert!(fork("unaware")?["warnings"].is_null());
    assert!(attempt(cluster, "ann/unaware", "mkdir /work/new")?.contains("Read-only"));
    run(
        cluster,
        "fork @admin/base --owner ann --name friend --node node1 --volume /work=admin/work",
    )?;
    sh(cluster, "ann/friend", "echo second >/work/file")?;
    lock(cluster, "ann/friend")?;
    assert_locked(cluster, "a")?;

    run(cluster, "share volume work --with ann")?;
    wait_unlocked(cluster, "a")?;
    assert!(attempt(cluster, "ann/friend", "mkdir /work/new")?.contains("Read-only"));
    assert_eq!(sh(cluster, "ann/friend", "cat /work/file")?, "second");

    run(cluster, "unshare volume work --with ann")?;
    wait_output(
        cluster,
        "ann/friend",
        "cat /work/file || echo refused",
        "refused",
    )
}

fn check_size_limit(cluster: &Cluster) -> anyhow::Result<()> {
    let fill = "dd if=/dev/zero of=/work/large bs=1M count=6 conv=fsync && echo written";
    let refused = attempt(cluster, "a", fill)?;
    assert!(
        refused.contains("No space") || refused.contains("quota"),
        "{refused}"
    );

    run(cluster, "volume resize work --size 16M")?;
    wait_output(cluster, "a", fill, "written")?;
    wait_for("the size to be reported", TIMEOUT, || {
        Ok(json(cluster, "volume show work")?["usedBytes"]
            .as_u64()
            .filter(|used| *used >= 6 << 20))
    })?;
    assert!(fp(cluster, "df --node node2")?.out.contains("volume"));
    Ok(())
}
