//! Tells whether the host has rebooted since a drain began, for the drains that a reboot ends.

use std::{fs, io, path::Path};

use domain::Millis;
use os::{files::if_there, write_back::sync_folder};
use qemu::layout::write_whole;

use crate::node::Node;

/// The file in the data directory with the host's boot id from when its VMs began to be suspended.
const RESTING: &str = "run/resting";
/// The file with the host's boot id, and the time at which the first agent of that boot started.
const BOOTED: &str = "run/booted";
/// The file with the time up to which an agent that went down with its host may have asked for a rest.
const SHUT_DOWN: &str = "run/shut-down";

pub(super) fn note_shutdown(node: &Node, time: Millis) {
    let file = node.vms.engine().layout.root().join(SHUT_DOWN);
    if let Err(error) = write_synced(&file, &time.to_string()) {
        tracing::warn!(%error, "cannot note the host's shutdown; its VMs may resume only at `fpagent node uncordon`");
    }
}

/// The time that [`note_shutdown`] has last noted.
pub(super) fn last_shutdown(node: &Node) -> Option<Millis> {
    let noted = fs::read_to_string(node.vms.engine().layout.root().join(SHUT_DOWN));
    noted.ok()?.parse().ok()
}

/// True if the host has rebooted since its VMs began to be suspended for maintenance. Also writes or removes the file with
/// the boot id: `rests` is true while the node suspends its VMs.
pub(super) fn was_restarted(node: &Node, rests: bool) -> io::Result<bool> {
    let engine = node.vms.engine();
    let file = engine.layout.root().join(RESTING);
    match (if_there(fs::read_to_string(&file))?, rests) {
        (None, false) => Ok(false),
        (Some(_), false) => fs::remove_file(&file).map(|()| false),
        (None, true) => write_synced(&file, &engine.host_boot).map(|()| false),
        (Some(then), true) => Ok(then != engine.host_boot),
    }
}

/// Without its file, the next boot would take a rest for a new one, and never resume the VMs.
fn write_synced(file: &Path, text: &str) -> io::Result<()> {
    write_whole(file, text.as_bytes())?;
    fs::File::open(file)?.sync_all()?;
    file.parent().map_or(Ok(()), sync_folder)
}

/// Returns the time of the first call since the host's boot. A departure is compared with this time, because it may have
/// begun while the host was off.
pub(super) fn booted_at(node: &Node) -> io::Result<Millis> {
    let engine = node.vms.engine();
    let file = engine.layout.root().join(BOOTED);
    let prefix = format!("{} ", engine.host_boot);

    let noted = if_there(fs::read_to_string(&file))?;
    if let Some(time) = noted.and_then(|noted| noted.strip_prefix(&prefix)?.parse().ok()) {
        return Ok(time);
    }
    let now = node.cluster.now();
    write_whole(&file, format!("{prefix}{now}").as_bytes())?;
    Ok(now)
}
