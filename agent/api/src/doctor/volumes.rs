//! Compares the folders of volumes on this host with the state.

use std::{io, path::Path};

use control::node::Node;
use domain::{ObjectId, State, Volume, VolumeLocation};
use proto::v1::{HostCheck, HostCheckResult};
use vms::volumes::{Folders, SharedFolder};

use super::{finding::result, nfs};

const LOCAL: &str = "volumes";
const SHARED: &str = "shared-volumes";

/// The results name the volumes of all owners.
pub async fn check(node: &Node) -> Vec<HostCheck> {
    let state = node.cluster.state();
    let mut checks = vec![
        local(node, &state)
            .await
            .unwrap_or_else(|error| unreadable(LOCAL, &error)),
    ];

    if let Some(folder) = &node.volumes.servers.folders.shared {
        checks.push(
            shared(node, &state, folder)
                .await
                .unwrap_or_else(|error| unreadable(SHARED, &error)),
        );
    } else if SharedFolder::known_ids(&state).next().is_some() {
        let found = "this node has no shared folder, so its guests reach shared volumes only through other nodes";
        checks.push(result(
            SHARED,
            HostCheckResult::Warning,
            found,
            "mount it, and start the agent with --volumes",
        ));
    }
    checks
}

fn unreadable(name: &str, error: &io::Error) -> HostCheck {
    result(
        name,
        HostCheckResult::Failed,
        format!("the folder cannot be read: {error}"),
        "check its file system",
    )
}

async fn local(node: &Node, state: &State) -> io::Result<HostCheck> {
    let servers = &node.volumes.servers;
    let here = Some(node.cluster.here());
    let check = compare(LOCAL, state, &servers.folders.local, |volume| {
        volume.node() == here
    })
    .await?;

    Ok(match servers.slots.problems().first() {
        Some((id, problem)) if check.result() != HostCheckResult::Failed => result(
            LOCAL,
            HostCheckResult::Warning,
            format!("volume {id}: {problem}"),
            "the agent keeps trying; see its log",
        ),
        _ => check,
    })
}

async fn shared(node: &Node, state: &State, folder: &SharedFolder) -> io::Result<HostCheck> {
    let mount = folder.mount.display();
    let hint = "mount the same file system there on all hosts, writable for root";
    let Some(id) = folder.id().await? else {
        let found = format!(
            "{mount} lacks this cluster's folder: it is not mounted, or not the one that has the volumes"
        );
        return Ok(result(SHARED, HostCheckResult::Failed, found, hint));
    };

    if let Some(failed) = nfs::check(SHARED, &folder.root).await? {
        return Ok(failed);
    }
    if SharedFolder::known_ids(state).any(|known| known != id) {
        let found = format!("other nodes or volumes have a different shared folder than {mount}");
        return Ok(result(SHARED, HostCheckResult::Failed, found, hint));
    }
    if state
        .nodes
        .get(&node.cluster.here())
        .is_none_or(|own| own.shared_folder.is_none())
    {
        let found = format!("the cluster does not know yet that this node has {mount}");
        return Ok(result(
            SHARED,
            HostCheckResult::Warning,
            found,
            "see `fpagent status`",
        ));
    }

    compare(SHARED, state, &folder.root, |volume| {
        matches!(volume.location, VolumeLocation::Shared { .. })
    })
    .await
}

/// Checks that `root` has exactly the volumes that belong there.
async fn compare(
    name: &str,
    state: &State,
    root: &Path,
    belongs: impl Fn(&Volume) -> bool,
) -> io::Result<HostCheck> {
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
        return Ok(result(
            name,
            HostCheckResult::Failed,
            found,
            "put their folders back, or delete them with `fpagent volume rm`",
        ));
    }
    if !strangers.is_empty() {
        let ids: Vec<_> = strangers.iter().map(ToString::to_string).collect();
        let found = format!(
            "the cluster does not expect these volumes in {root}: {}",
            ids.join(", ")
        );
        let hint = "the agent leaves them unchanged. Copy what you need from ID/files, and delete their folders";
        return Ok(result(name, HostCheckResult::Warning, found, hint));
    }
    Ok(result(
        name,
        HostCheckResult::Ok,
        format!("{root} has the expected volumes"),
        "",
    ))
}
