//! `fpagent vm egress`, `vm connections` and `limit`.

use client::{ask, change, failure::Failure};
use proto::v1::{
    GetVmRequest, ListEgressLimitsRequest, ReadConnectionsRequest, SetEgressLimitRequest,
    SetEgressRequest,
};
use tonic::Request;

use crate::{
    args::egress::{ConnectionsArgs, LimitCommand, SetEgressArgs},
    context::Context,
    views::egress::{NamedPolicyView, connection_text, connections_header},
};

pub(super) async fn policy(context: &Context, args: SetEgressArgs) -> Result<(), Failure> {
    let reach = context.reach()?;
    let request = SetEgressRequest {
        vm: args.vm,
        policy: args.policy.policy(),
        request_id: args.change.id(),
    };
    let vm = match request.policy {
        None => {
            let request = GetVmRequest { vm: request.vm };
            ask!(reach, vms.get_vm, request.clone())
        }
        Some(_) => change!(reach, egress.set_egress, request),
    };
    context.one(NamedPolicyView::from(vm?))
}

pub(super) async fn connections(context: &Context, args: ConnectionsArgs) -> Result<(), Failure> {
    let request = ReadConnectionsRequest {
        vm: args.vm,
        follow: args.follow,
    };
    let reach = context.reach()?;
    let begun = reach.call(async |attempt| {
        // With `-f` the stream has no deadline.
        let request = if args.follow {
            Request::new(request.clone())
        } else {
            attempt.request(request.clone())
        };
        attempt.egress().read_connections(request).await
    });
    let mut parts = begun.await?;
    if context.for_people() {
        context.say(connections_header())?;
    }
    while let Some(part) = parts.message().await? {
        context.stream(part.connections.into_iter(), connection_text)?;
    }
    Ok(())
}

pub(super) async fn limit(context: &Context, command: LimitCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    let (owner, policy, change) = match command {
        LimitCommand::Set {
            owner,
            reach,
            change,
        } => (owner, Some(reach.policy()), change),
        LimitCommand::Rm { owner, change } => (owner, None, change),
        LimitCommand::Isolation(args) => return super::isolation::limit(context, args).await,
        LimitCommand::Ls => {
            let limits = ask!(reach, egress.list_egress_limits, ListEgressLimitsRequest {})?
                .limits
                .into_iter()
                .map(NamedPolicyView::from);
            return context.list(&limits.collect::<Vec<_>>());
        }
    };
    let request = SetEgressLimitRequest {
        owner,
        policy,
        request_id: change.id(),
    };
    match change!(reach, egress.set_egress_limit, request)? {
        limit if limit.policy.is_some() => context.one(NamedPolicyView::from(limit)),
        limit if context.for_people() => {
            context.say(format_args!("{} has no limit of its own", limit.owner))
        }
        limit => context.data(&serde_json::json!({ "owner": limit.owner, "deleted": true })),
    }
}
