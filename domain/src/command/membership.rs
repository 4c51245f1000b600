//! Commands for the cluster itself: its nodes, tokens, certificates and versions.

use crate::{
    authority::{AuthorityCertificate, Fingerprint, NodeTrust},
    features::FeatureSet,
    ids::{CertificateId, ClusterId, NodeId, TokenId, VmId},
    layout::layouts,
    model::{Capacity, Labels, Millis, Role},
};

/// Founds the cluster and adds its first node as number 1. The first command of every cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    pub cluster: ClusterId,
    pub name: String,
    pub address: String,
    /// The features with which the cluster starts. Empty in logs up to 0.7.0, which start with version 1.
    pub features: FeatureSet,
}

/// Raises an older state to that of 0.8.0: see [`crate::State::needs_migration`]. Agents up to 0.8.0 cannot read this command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Migrate {
    /// False in the logs of 0.8.0, whose migration ends at the state of 0.7.0.
    pub reaches_0_8: bool,
}

impl Migrate {
    /// The migration that this release proposes.
    pub const CURRENT: Self = Self { reaches_0_8: true };
}

/// Records a join token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateToken {
    pub id: TokenId,
    pub key_hash: [u8; 32],
    pub expires_at: Millis,
    pub authority: Fingerprint,
    /// See [`crate::Token::is_ephemeral`].
    pub is_ephemeral: bool,
}

/// Deletes a join token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevokeToken {
    pub id: String,
}

/// Records a certificate before it is signed. Answered with `Response::Certificate`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssueCertificate {
    pub id: CertificateId,
    pub name: String,
    pub owner: String,
    pub role: Role,
    pub expires_at: Millis,
    pub authority: Fingerprint,
    /// True revokes a valid certificate with this name. False refuses the command if there is one.
    pub replace: bool,
}

/// Revokes a certificate. Answered with `Response::Certificate`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevokeCertificate {
    pub certificate: String,
}

/// Starts to replace the certificate authority, or starts over if the new authority has not signed anything yet. In
/// a later phase the command can only record, with `is_compromised`, that the old key was stolen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplaceAuthority {
    pub old: AuthorityCertificate,
    pub new: AuthorityCertificate,
    pub cross: Vec<u8>,
    pub is_compromised: bool,
    /// The keys of the vault, encrypted for `new`. Empty without a vault.
    pub vault_key: Vec<u8>,
}

/// Makes the new authority sign. Takes effect only if all nodes except `absent` hold its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignWithNewAuthority {
    pub number: u64,
    pub absent: Vec<NodeId>,
}

/// Ends the trust in the old authority. Without `force`, refused while a node still uses a certificate signed by
/// it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FinishAuthority {
    pub force: bool,
}

/// Reports a node's certificate and trusted authority.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportTrust {
    pub node: NodeId,
    pub trust: NodeTrust,
}

/// Admits a new node with a join token. Answered with `Response::Node`. The node's agent must start before
/// `start_by` or before the token expires, whichever is later. Refused if no valid token has this hash, if the name
/// is taken, or if the agent lacks the cluster's format version or one of its features. Until the node has started, the
/// token can be used again with the same name; the node then gets a new number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join {
    pub key_hash: [u8; 32],
    pub name: String,
    pub address: String,
    pub newest_version: u32,
    pub start_by: Millis,
    /// The features that the agent supports.
    pub features: FeatureSet,
}

/// Forgets the node that a token admitted and that gave up before its first start. The token can be used again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WithdrawJoin {
    pub key_hash: [u8; 32],
}

/// Forgets new nodes that have not started before their deadline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForgetNewcomers;

/// Reports the address and capacity of a node whose agent has started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportNode {
    pub node: NodeId,
    pub address: String,
    pub capacity: Capacity,
}

/// Raises the format version of the cluster. Refused if a node has not reported that it understands version `to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaiseVersion {
    pub to: u32,
}

/// Enables features for good. Refused if a node has not reported that it supports one of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnableFeatures {
    pub features: FeatureSet,
}

/// Changes a node's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveNode {
    pub node: NodeId,
    pub address: String,
}

/// Removes a node permanently. Objects that exist only on this node are lost; without `force` the command is
/// refused if there are any. Answered with `Response::DeletedNode`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteNode {
    pub node: String,
    pub force: bool,
}

/// Sets and removes a node's labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabelNode {
    pub node: String,
    pub set: Labels,
    pub remove: Vec<String>,
}

/// Allows or forbids the placement of new VMs on a node. Allowing it also ends a drain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CordonNode {
    pub node: String,
    pub schedulable: bool,
}

/// Stops placing new VMs on a node and moves its VMs to other nodes, including VMs whose earlier move failed.
/// `voters` are the Raft voters and `silent` the unreachable ones, as the proposer knows them. Without `force`,
/// refused if fewer than a majority of the voters would remain; silent and drained voters do not count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainNode {
    pub node: String,
    pub voters: Vec<NodeId>,
    pub silent: Vec<NodeId>,
    pub force: bool,
    /// True suspends the VMs in place until the host has restarted, instead of moving them.
    pub rest: bool,
    /// See [`crate::Drain::deadline`].
    pub deadline: Option<Millis>,
}

/// Resumes the VMs that were suspended for a restart of the node's host. Does nothing if the node was not drained
/// for that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WakeNode {
    pub node: NodeId,
    /// Ends the departure that was requested at this time instead: see [`crate::Drain::schedulable_on_return`].
    pub departure: Option<Millis>,
}

/// Records that a VM could not be moved away from a drained node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StayOnNode {
    pub node: NodeId,
    pub vm: VmId,
    pub reason: String,
}

layouts! {
    struct Found { cluster, name, address; 1: features in base }
    struct Migrate { ; 1: reaches_0_8 in base }
    struct CreateToken { id, key_hash, expires_at, authority; 1: is_ephemeral in "ephemeral-nodes" }
    struct RevokeToken { id }
    struct IssueCertificate { id, name, owner, role, expires_at, authority, replace }
    struct RevokeCertificate { certificate }
    struct ReplaceAuthority { old, new, cross, is_compromised; 1: vault_key in "egress" }
    struct SignWithNewAuthority { number, absent }
    struct FinishAuthority { force }
    struct ReportTrust { node, trust }
    struct Join { key_hash, name, address, newest_version, start_by; 1: features in base }
    struct WithdrawJoin { key_hash }
    struct ForgetNewcomers {}
    struct ReportNode { node, address, capacity }
    struct RaiseVersion { to }
    struct EnableFeatures { features }
    struct MoveNode { node, address }
    struct DeleteNode { node, force }
    struct LabelNode { node, set, remove }
    struct CordonNode { node, schedulable }
    struct DrainNode { node, voters, silent, force, rest; 1: deadline in "ephemeral-nodes" }
    struct WakeNode { node; 1: departure in "returning-nodes" }
    struct StayOnNode { node, vm, reason }
}
