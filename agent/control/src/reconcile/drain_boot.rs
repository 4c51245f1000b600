//! Remembers during which boot of the host a drain began, for the drains that a reboot ends.

use std::{
    fs::{self, File},
    io,
};

use os::{files::if_there, write_back::sync_folder};
use qemu::layout::write_whole;

use crate::node::Node;

/// The file in the data directory with the host's boot id.
const FILE: &str = "run/resting";

/// True if the host has rebooted since the drain began. Also writes or removes the file, as `is_drained` says.
pub(super) fn was_restarted(node: &Node, is_drained: bool) -> io::Result<bool> {
    let engine = node.vms.engine();
    let file = engine.layout.root().join(FILE);
    match (if_there(fs::read_to_string(&file))?, is_drained) {
        (None, false) => Ok(false),
        (Some(_), false) => fs::remove_file(&file).map(|()| false),
        (Some(then), true) => Ok(then != engine.host_boot),
        (None, true) => {
            // The power may be cut within seconds.
            write_whole(&file, engine.host_boot.as_bytes())?;
            File::open(&file)?.sync_all()?;
            file.parent().map_or(Ok(()), sync_folder).map(|()| false)
        }
    }
}
