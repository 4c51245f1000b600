//! Block nodes in QEMU: lists them, changes their backing, and removes those that are not needed any more.

use std::collections::BTreeSet;

use super::{errors::MachineError, instance::Instance};
use crate::{
    disk,
    loan::{Loan, Mode},
    qmp::{BlockdevDel, BlockdevReopen, Qmp, QmpError, QomSet, QueryBlock, QueryBlockstats},
    spec::{DiskNode, backed_node},
};

/// Returns the names of all block nodes.
///
/// The names are taken from the nodes' statistics. `query-named-block-nodes` crashes QEMU 10.0 between the end of a
/// `block-stream` job and its `job-dismiss`, since the job's filter node then has no child.
pub(super) async fn block_nodes(qmp: &Qmp) -> Result<BTreeSet<String>, QmpError> {
    let query_nodes = true;
    let nodes = qmp.run(QueryBlockstats { query_nodes }).await?;
    Ok(nodes
        .into_iter()
        .filter_map(|node| node.node_name)
        .collect())
}

/// Returns the block node that a device uses, among the nodes whose names begin with `prefix`.
pub(super) async fn used_node(qmp: &Qmp, prefix: &str) -> Result<Option<String>, QmpError> {
    let devices = qmp.run(QueryBlock).await?.into_iter();
    let mut nodes = devices.filter_map(|device| device.inserted?.node_name);
    Ok(nodes.find(|node| node.starts_with(prefix)))
}

/// Puts another block node behind the device with the id `device`.
pub(super) async fn switch_node(qmp: &Qmp, device: &str, node: &str) -> Result<(), QmpError> {
    let switch = QomSet {
        path: format!("/machine/peripheral/{device}"),
        property: "drive".to_owned(),
        value: node.into(),
    };
    qmp.run(switch).await?;
    Ok(())
}

/// Returns the names of the disk's block nodes.
pub(super) async fn disk_nodes(vm: &Instance) -> Result<BTreeSet<String>, MachineError> {
    let mut nodes = block_nodes(&vm.qmp).await?;
    nodes.retain(|name| name.starts_with(disk::NODE_PREFIX));
    Ok(nodes)
}

/// Reopens a node with another backing node.
pub(super) async fn reopen(
    vm: &Instance,
    disk: &DiskNode,
    writable: bool,
    backing: Option<&DiskNode>,
) -> Result<(), MachineError> {
    let backing = backing.map(|disk| disk.node.as_str());
    let options = vec![backed_node(disk, writable, backing)];
    // QEMU opens the file again only if the node was writable until now.
    let loan = (!writable).then(|| Loan::reusable(&disk.path, Mode::Read));
    vm.run_with(Vec::from_iter(loan), BlockdevReopen { options })
        .await?;
    Ok(())
}

/// Removes block nodes from QEMU, if they exist and no other node uses them. Nodes that were defined inside another
/// node's options are removed with that node. If QEMU refuses to remove a node, it stays open and does no harm.
pub(super) async fn remove_nodes(
    vm: &Instance,
    mut names: Vec<String>,
) -> Result<(), MachineError> {
    let mut progress = true;
    while progress && !names.is_empty() {
        let existing = disk_nodes(vm).await?;
        names.retain(|name| existing.contains(name));

        let before = names.len();
        let mut refused = Vec::new();
        for node_name in names {
            let command = BlockdevDel {
                node_name: node_name.clone(),
            };
            match vm.qmp.run(command).await {
                Ok(_) => {}
                Err(QmpError::Refused { reason, .. }) => {
                    tracing::debug!(node_name, reason, "QEMU refused to remove a block node");
                    refused.push(node_name);
                }
                Err(error) => return Err(error.into()),
            }
        }

        progress = refused.len() < before;
        names = refused;
    }
    Ok(())
}
