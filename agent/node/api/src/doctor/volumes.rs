//! Compares the folders of volumes on this host with the state.

use std::{io, path::Path};

use control::node::Node;
use domain::{ObjectId, State, Volume, VolumeLocation};
use proto::v1::{HostCheck, HostCheckResult};
use vms::volumes::{Folders, SharedFolder};

use super::{nfs, verdict::Verdict};

/// The results name the volumes of all owners.
pub async fn check(node: &Node) -> Vec<HostCheck> {
    let state = node.cluster.state();
    let local = local(node, &state).await.unwrap_or_else(unreadable);
    let mut checks = vec![local.named("volumes")];

    let shared = match &node.volumes.servers.folders.shared(&state) {
        Some(folder) => shared(node, &state, folder)
            .await
            .unwrap_or_else(unreadable),
        None if SharedFolder::known_ids(&state).next().is_some() => Verdict::warning(
            "this node has no shared directory, so its guests reach shared volumes only through other nodes",
            "mount it, and start the agent with --volumes",
        ),
        None => return checks,
    };
    checks.push(shared.named("shared-volumes"));
    checks
}

fn unreadable(error: io::Error) -> Verdict {
    Verdict::failed(
        format!("the directory cannot be read: {error}"),
        "check its file system",
    )
}

async fn local(node: &Node, state: &State) -> io::Result<Verdict> {
    let servers = &node.volumes.servers;
    let here = Some(node.cluster.here());
    let check = compare(state, &servers.folders.local, |volume| {
        volume.node() == here
    })
    .await?;

    Ok(match servers.slots.problems().first() {
        Some((id, problem)) if check.result != HostCheckResult::Failed => Verdict::warning(
            format!("volume {id}: {problem}"),
            "the agent keeps trying; see its log",
        ),
        _ => check,
    })
}

async fn shared(node: &Node, state: &State, folder: &SharedFolder) -> io::Result<Verdict> {
    let mount = folder.mount.display();
    let hint = "mount the same file system there on all hosts, writable for root";
    let Some(id) = folder.id().await? else {
        if state.is_trial {
            let found = "a trial restore does not use the shared directory of its original";
            let hint = format!(
                "to try the volumes, copy that directory to {}",
                folder.root.display()
            );
            return Ok(Verdict::warning(found, &hint));
        }
        let found = format!(
            "{mount} lacks this cluster's directory: it is not mounted, or not the one that has the volumes"
        );
        return Ok(Verdict::failed(found, hint));
    };

    if let Some(failed) = nfs::check(&folder.root).await? {
        return Ok(failed);
    }
    if SharedFolder::known_ids(state).any(|known| known != id) {
        let found =
            format!("other nodes or volumes have a different shared directory than {mount}");
        return Ok(Verdict::failed(found, hint));
    }
    if state
        .nodes
        .get(&node.cluster.here())
        .is_none_or(|own| own.shared_folder.is_none())
    {
        let found = format!("the cluster does not know yet that this node has {mount}");
        return Ok(Verdict::warning(found, "see `fpagent status`"));
    }

    compare(state, &folder.root, |volume| {
        matches!(volume.location, VolumeLocation::Shared { .. })
    })
    .await
}

/// Checks that `root` has exactly the volumes that belong there.
async fn compare(
    state: &State,
    root: &Path,
    belongs: impl Fn(&Volume) -> bool,
) -> io::Result<Verdict> {
    let mut strangers = Folders::volumes_in(root).await?;
    let mut missing = Vec::new();
    for volume in state.volumes.values().filter(|volume| belongs(volume)) {
        if !strangers.remove(&volume.id) && volume.has_folder && !volume.is_host_folder() {
            missing.push(format!("{} ({})", volume.id, volume.name));
        }
    }
    strangers.retain(|id| !state.tombstones.contains_key(&ObjectId::Volume(*id)));

    let root = root.display();
    if !missing.is_empty() {
        let found = format!(
            "these volumes are missing in {root}: {}",
            missing.join(", ")
        );
        return Ok(Verdict::failed(
            found,
            "put their directories back, or delete them with `fpagent volume rm`",
        ));
    }
    if !strangers.is_empty() {
        let ids: Vec<_> = strangers.iter().map(ToString::to_string).collect();
        let found = format!(
            "the cluster does not expect these volumes in {root}: {}",
            ids.join(", ")
        );
        let hint = "the agent leaves them unchanged. Copy what you need from ID/files, and delete their directories";
        return Ok(Verdict::warning(found, hint));
    }
    Ok(Verdict::ok(format!("{root} has the expected volumes")))
}
