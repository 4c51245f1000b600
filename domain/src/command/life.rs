//! Commands for the lifetime of objects, and the deletion of their files.

use super::fields::ObjectName;
use crate::{
    ids::{LeaseId, NodeId},
    layout::layouts,
    model::{Life, Millis, ObjectId},
};

/// Creates a lease that ends `ttl` milliseconds after its last renewal. Answered with `Response::Lease`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateLease {
    pub id: LeaseId,
    pub ttl: Millis,
}

/// Renews a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenewLease {
    pub lease: String,
}

/// Ends a lease and deletes the objects bound to it. Answered with `Response::EndedLease`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndLease {
    pub lease: String,
}

/// Sets how long a VM or snapshot is kept. Answered with `Response::Vm` or `Response::Snapshot`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetLife {
    pub object: ObjectName,
    pub life: Life,
}

/// Deletes all objects whose lifetime is over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expire;

/// Reports that a node has deleted its files of these objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Purged {
    pub node: NodeId,
    pub objects: Vec<ObjectId>,
}

/// Makes a lease hold `lock` instead of its previous one. Answered with `Response::Lease`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetLock {
    pub lease: String,
    pub lock: Option<String>,
}

layouts! {
    struct SetLock { lease, lock }
    struct CreateLease { id, ttl }
    struct RenewLease { lease }
    struct EndLease { lease }
    struct SetLife { object, life }
    struct Expire {}
    struct Purged { node, objects }
}
