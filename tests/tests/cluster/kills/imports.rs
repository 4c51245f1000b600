//! Kills of the agent while it imports a snapshot.

use anyhow::Context as _;
use harness::{
    archives::{is_empty, run, with_export},
    cluster::Cluster,
    failpoints,
    soundness::continues,
};
use os::failpoint::KILL;

use super::node::{restart_with_failpoints, wait_killed};

/// The start of the names of these failpoints.
pub const PREFIX: &str = "import.";

#[test]
fn an_import_is_whole_or_absent_after_a_kill_at_each_step() -> anyhow::Result<()> {
    let sender = with_export()?;
    for name in failpoints::all()?
        .iter()
        .filter(|name| name.starts_with(PREFIX))
    {
        let mut cluster = Cluster::start(1)?;
        restart_with_failpoints(cluster.node_mut(1))?;
        cluster.wait_online(1)?;
        cluster.node(1).arm(name, KILL)?;
        let import = |cluster: &Cluster| run(cluster, sender.folder(), "snapshot import warm.fps");
        assert_ne!(import(&cluster)?.code, 0, "{name}");
        wait_killed(&mut cluster, 1, name)?;
        cluster.node_mut(1).start()?;
        cluster.node_mut(1).wait_answers()?;
        cluster.wait_online(1)?;
        if name != "import.recorded" {
            is_empty(&cluster).context(name.clone())?;
            import(&cluster)?.success().context(name.clone())?;
        }
        cluster
            .node(1)
            .fp(&["fork", "@warm", "--name", "copy"])?
            .success()
            .context(name.clone())?;
        continues(&cluster, "copy")?;
    }
    Ok(())
}
