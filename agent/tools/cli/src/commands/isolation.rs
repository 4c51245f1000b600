//! `fpagent limit isolation`.

use client::{ask, change, failure::Failure};
use proto::v1::{Allowance, ListIsolationLimitsRequest, SetIsolationLimitRequest};

use crate::{args::isolation::IsolationArgs, context::Context};

pub(super) async fn limit(context: &Context, args: IsolationArgs) -> Result<(), Failure> {
    let Some(owner) = args.owner else {
        return list(context).await;
    };

    let request = SetIsolationLimitRequest {
        owner,
        nested: args
            .nested
            .map_or(Allowance::Unspecified, Allowance::from)
            .into(),
        emulation: args
            .emulation
            .map_or(Allowance::Unspecified, Allowance::from)
            .into(),
        request_id: args.change.id(),
    };
    let reach = context.reach()?;
    let limit = change!(reach, owners.set_isolation_limit, request)?;
    context.one(limit)
}

/// Lists all limits for an administrator, and the caller's own for others.
async fn list(context: &Context) -> Result<(), Failure> {
    let reach = context.reach()?;
    let mut listed = ask!(
        reach,
        owners.list_isolation_limits,
        ListIsolationLimitsRequest {}
    )?;
    if listed.limits.is_empty() {
        listed.limits.extend(listed.own);
    }

    context.list(&listed.limits)
}
