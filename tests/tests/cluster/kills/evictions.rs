//! Kills of the agent while it evicts.

use anyhow::Context as _;
use harness::{
    failpoints,
    soundness::continues,
    space::{
        MIB, add_spare_copy, files, fork_onto_second, import_filler, json, wait_files,
        wait_holders, with_snapshot,
    },
};
use os::failpoint::KILL;

use super::node::{restart_with_failpoints, wait_killed};

/// The start of the names of these failpoints.
pub const PREFIX: &str = "evict.";

#[test]
fn an_eviction_survives_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut cluster = with_snapshot()?;
    restart_with_failpoints(cluster.node_mut(2))?;
    cluster.wait_online(2)?;
    import_filler(&cluster, "spare", MIB)?.success()?;

    // The evicted snapshot shares memory, a disk layer and the image with a running VM.
    json(&cluster, "fork @gold --name later --node node1")?;
    json(&cluster, "snapshot create later silver --wait")?;
    fork_onto_second(&cluster, "gold", "busy")?;
    let in_use = files(&cluster, 2)?;

    let steps = failpoints::all()?
        .into_iter()
        .filter(|name| name.starts_with(PREFIX));
    for step in steps.chain(["remove.file-removed".to_owned()]) {
        add_spare_copy(&cluster, "spare")?;
        fork_onto_second(&cluster, "silver", "brief")?;
        continues(&cluster, "brief")?;
        json(&cluster, "vm rm --force brief")?;

        cluster.node(2).arm(&step, KILL)?;
        cluster
            .node(1)
            .fp(&["prune", "--node", "node2"])?
            .refused(&["node2 was not pruned"])?;
        wait_killed(&mut cluster, 2, &step)?;
        cluster.node_mut(2).start()?;
        cluster.node_mut(2).wait_answers()?;
        cluster.wait_online(2)?;

        if step == "evict.chosen" {
            assert_ne!(json(&cluster, "prune --node node2")?["freedBytes"], 0);
        }
        wait_files(&cluster, 2, &in_use).context(step)?;
        wait_holders(&cluster, "snapshot show @silver", &["node1"])?;
        wait_holders(&cluster, "image show spare", &["node1"])?;
        continues(&cluster, "busy")?;
    }
    Ok(())
}
