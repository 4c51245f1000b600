//! Tells a restored or recovered cluster what this node has. The reconciler plans nothing before that.

use std::{fs, sync::Arc};

use common::backup::{VOLUMES_FOLDER, recorded_vms};
use domain::{FoundCondition, ReportHost, State, Unknown, VolumeId};
use os::files::if_there;
use qemu::record::RecordError;
use storage::snapshots::files_of;
use vms::status::VmPhase;

use crate::node::Node;

/// Sends the report if the state awaits it, or lists a duplicate or an unknown object here that is gone. The next round repeats a failed one.
pub(super) fn report_if_due(node: &Arc<Node>, state: &State) {
    let here = node.cluster.here();
    let mut duplicates = state.review.duplicates.iter();
    let is_due = state.awaits_report(here)
        || duplicates.any(|(vm, holder)| *holder == here && node.vms.get(*vm).is_none())
        || state.unknown_on(here).any(|object| is_gone(node, object));
    if !is_due {
        return;
    }

    match inspect(node, state) {
        Ok(report) => super::execute::report(node, report.into()),
        Err(error) => tracing::error!(
            error = %client::failure::chain(&error),
            "cannot compare this host with the restored state: repair or remove the record in DATA/vms"
        ),
    }
}

fn is_gone(node: &Node, object: Unknown) -> bool {
    let layout = &node.vms.engine().layout;
    match object {
        Unknown::Vm(id) => !layout.vm(&vms::vm_name(id)).record().exists(),
        Unknown::Volume(id) => !layout
            .root()
            .join(VOLUMES_FOLDER)
            .join(id.to_string())
            .exists(),
    }
}

fn inspect(node: &Node, state: &State) -> Result<ReportHost, RecordError> {
    let layout = &node.vms.engine().layout;
    let mut vms = recorded_vms(layout, state)?;
    for (id, found) in &mut vms {
        if found.condition != FoundCondition::Running {
            continue;
        }
        let status = node.vms.get(*id).map(|handle| handle.seen());
        found.condition = match status.map(|status| (status.phase, status.disk_full)) {
            Some((VmPhase::Paused { .. }, false)) => FoundCondition::Paused,
            Some((
                VmPhase::Booting { .. } | VmPhase::Running { .. } | VmPhase::Paused { .. },
                _,
            )) => FoundCondition::Running,
            Some((VmPhase::Unknown, _)) => FoundCondition::Frozen,
            Some((VmPhase::Absent | VmPhase::Ended { .. }, _)) | None => FoundCondition::Ended,
        };
    }

    let mut snapshots = Vec::new();
    for snapshot in state.snapshots.values() {
        let Some(content) = &snapshot.content else {
            continue;
        };
        // A link stands for a file that is still arriving.
        let mut paths = files_of(content).map(|file| file.path(layout));
        if paths.all(|path| !path.is_symlink() && path.exists()) {
            snapshots.push(snapshot.id);
        }
    }

    let mut volumes = Vec::new();
    for entry in if_there(fs::read_dir(layout.root().join(VOLUMES_FOLDER)))?
        .into_iter()
        .flatten()
    {
        volumes.extend(entry?.file_name().to_string_lossy().parse::<VolumeId>());
    }

    let images = state.images.values().map(|image| image.id);
    Ok(ReportHost {
        node: node.cluster.here(),
        vms,
        snapshots,
        volumes,
        images: images
            .filter(|id| node.storage.has_image(state, *id))
            .collect(),
    })
}
