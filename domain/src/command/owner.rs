//! Commands for sharing, quotas and limits on weak isolation.

use super::fields::ObjectName;
use crate::{layout::layouts, model::IsolationLimit, quotas::Quota};

/// Shares an object with the owner `with`, or with everybody if `with` is `None`. With `stop`, ends the sharing.
/// Answered with the response for a change of that kind of object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Share {
    pub object: ObjectName,
    pub with: Option<String>,
    pub stop: bool,
    /// Only for a volume: whether `with` may also change its files.
    pub is_writable: bool,
}

/// Sets an owner's quota. Limits that are `None` stay unchanged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetQuota {
    pub owner: String,
    pub quota: Quota,
}

/// Removes an owner's quota: the owner has no limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteQuota {
    pub owner: String,
}

/// Sets the limit of an owner, or the default of [`crate::EVERYONE`]. Parts that are `None` stay unchanged. A limit
/// without any part removes that of the owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetIsolationLimit {
    pub owner: String,
    pub limit: IsolationLimit,
}

layouts! {
    struct SetIsolationLimit { owner, limit }
    struct Share { object, with, stop; 1: is_writable in "volumes" }
    struct SetQuota { owner, quota }
    struct DeleteQuota { owner }
}
