//! The places that have a file, and which of them a download uses.

use std::collections::BTreeSet;

use common::cluster::Cluster;
use domain::{NodeId, State, UploadId};

use super::{file::FileName, wanted::Sources};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    Node(NodeId),
    Bucket(UploadId),
}

/// The sources of a file, the preferred kind first.
#[derive(Debug, Default)]
pub(super) struct Candidates {
    /// Online nodes that hold the snapshot or image.
    holders: Vec<Source>,
    /// Online nodes that have the file for another snapshot.
    sharers: Vec<Source>,
    bucket: Vec<Source>,
    /// Holders that are not known to be online.
    offline: Vec<Source>,
}

impl Candidates {
    pub fn of(cluster: &Cluster, sources: Sources, file: FileName) -> Self {
        if let Sources::Node(node) = sources {
            return Self {
                holders: vec![Source::Node(node)],
                ..Self::default()
            };
        }

        let state = cluster.state();
        let online = cluster.heartbeats.online().unwrap_or_default();
        let holders = holders(&state, sources);
        let sharers = &state.holders_of_shared_file(file.in_bucket()) - &holders;
        Self {
            holders: other_nodes(cluster, &holders & &online),
            sharers: other_nodes(cluster, &sharers & &online),
            bucket: upload_of(&state, file)
                .map(Source::Bucket)
                .into_iter()
                .collect(),
            offline: other_nodes(cluster, &holders - &online),
        }
    }

    /// The sources of the best kind that are neither offline nor in `failed`.
    pub fn working(&self, failed: &BTreeSet<Source>) -> Option<Vec<Source>> {
        [&self.holders, &self.sharers, &self.bucket]
            .into_iter()
            .map(|kind| {
                Vec::from_iter(
                    kind.iter()
                        .copied()
                        .filter(|source| !failed.contains(source)),
                )
            })
            .find(|working| !working.is_empty())
    }

    pub fn all(self) -> Vec<Source> {
        [self.holders, self.sharers, self.bucket, self.offline].concat()
    }
}

fn other_nodes(cluster: &Cluster, nodes: BTreeSet<NodeId>) -> Vec<Source> {
    nodes
        .into_iter()
        .filter(|node| *node != cluster.here())
        .map(Source::Node)
        .collect()
}

pub(super) fn holders(state: &State, sources: Sources) -> BTreeSet<NodeId> {
    match sources {
        Sources::Node(node) => [node].into(),
        Sources::HoldersOfSnapshot(id) => state
            .snapshots
            .get(&id)
            .map(|found| found.nodes.clone())
            .unwrap_or_default(),
        Sources::HoldersOfBlob(sha256) => state.holders_of_blob(&sha256),
    }
}

/// The complete upload of a file, if the bucket has one.
pub(super) fn upload_of(state: &State, file: FileName) -> Option<UploadId> {
    Some(state.bucket.as_ref()?.files.get(&file.in_bucket())?.id)
}
