//! `fpagent keep` and `fpagent lease`: set how long objects are kept.

use client::{ask, change, failure::Failure};
use proto::v1::{
    CreateLeaseRequest, EndLeaseRequest, ListLeasesRequest, RenewLeaseRequest, SetKeepRequest,
    set_keep_request::Object,
};
use units::millis;

use crate::{
    args::keep::{KeepCommand, KeepKind, LeaseCommand},
    context::Context,
    views::{kept_text, lease::ended_text},
};

pub(crate) async fn keep(context: &Context, args: KeepCommand) -> Result<(), Failure> {
    let name = args.name.clone();
    let request = SetKeepRequest {
        object: Some(match args.kind {
            KeepKind::Snapshot => Object::Snapshot(args.name),
            KeepKind::Vm => Object::Vm(args.name),
        }),
        keep: args.keep.keep(),
        request_id: args.change.id(),
    };
    let reach = context.reach()?;
    let kept = change!(reach, leases.set_keep, request)?;
    if context.for_people() {
        return context.say(format_args!("{name}: {}", kept_text(&kept)));
    }
    context.data(&kept)
}

pub(crate) async fn lease(context: &Context, command: LeaseCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    match command {
        LeaseCommand::Create { ttl, owner, change } => {
            let request = CreateLeaseRequest {
                ttl_ms: millis(ttl),
                owner: owner.owner,
                request_id: change.id(),
            };
            let created = change!(reach, leases.create_lease, request)?;
            context.one(created)
        }
        LeaseCommand::Ls => {
            let listed = ask!(reach, leases.list_leases, ListLeasesRequest {})?;
            context.list(&listed.leases)
        }
        LeaseCommand::Renew { lease } => {
            let request = RenewLeaseRequest { lease };
            let renewed = ask!(reach, leases.renew_lease, request.clone())?;
            context.one(renewed)
        }
        LeaseCommand::End { lease, change } => {
            let request = EndLeaseRequest {
                lease,
                request_id: change.id(),
            };
            let ended = change!(reach, leases.end_lease, request)?;
            if context.for_people() {
                return context.say(ended_text(&ended));
            }
            context.data(&ended)
        }
    }
}
