//! `fpagent share`, `unshare` and `quota`: sharing and limits.

use client::{ask, change, failure::Failure};
use domain::EVERYONE;
use proto::v1::{
    DeleteQuotaRequest, GetQuotaRequest, ListQuotasRequest, Quota, SetQuotaRequest, ShareRequest,
    share_request::{Object, With},
};

use crate::{
    args::owner::{GrantArgs, QuotaCommand, Shared},
    context::Context,
    views::owner::{QuotaView, sharing_text},
};

/// Shares an object, or with `stop` ends its sharing.
pub(crate) async fn share(context: &Context, args: GrantArgs, stop: bool) -> Result<(), Failure> {
    let name = args.name.clone();
    let request = ShareRequest {
        object: Some(match args.kind {
            Shared::Image | Shared::Layer => Object::Image(args.name),
            Shared::Snapshot => Object::Snapshot(args.name),
            Shared::Vm => Object::Vm(args.name),
        }),
        with: Some(match args.with {
            everyone if everyone == EVERYONE => With::Everyone(true),
            owner => With::Owner(owner),
        }),
        stop,
        request_id: args.change.id(),
    };
    let reach = context.reach()?;
    let shared = change!(reach, owners.share, request)?;
    let sharing = shared.sharing.unwrap_or_default();
    if context.for_people() {
        return context.say(format_args!("{name}: {}", sharing_text(&sharing)));
    }
    context.data(&sharing)
}

pub(crate) async fn quota(context: &Context, command: QuotaCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    match command {
        QuotaCommand::Set(args) => {
            let amounts = args.amounts;
            let request = SetQuotaRequest {
                owner: args.owner,
                quota: Some(Quota {
                    vms: amounts.vms,
                    cpus: amounts.cpus,
                    memory_bytes: amounts.memory,
                    disk_bytes: amounts.disk,
                    snapshots: amounts.snapshots,
                    images: amounts.images,
                    snapshot_bytes: amounts.snapshot_space,
                    image_bytes: amounts.image_space,
                }),
                request_id: args.change.id(),
            };

            let set = change!(reach, owners.set_quota, request)?;
            context.one(QuotaView::from(set))
        }
        QuotaCommand::Ls => {
            let quotas = ask!(reach, owners.list_quotas, ListQuotasRequest {})?
                .quotas
                .into_iter();
            let quotas: Vec<_> = quotas.map(QuotaView::from).collect();
            context.list(&quotas)
        }
        QuotaCommand::Show { owner } => {
            let request = GetQuotaRequest { owner };
            let shown = ask!(reach, owners.get_quota, request.clone())?;
            context.show(&QuotaView::from(shown))
        }
        QuotaCommand::Rm { owner, change } => {
            let request = DeleteQuotaRequest {
                owner,
                request_id: change.id(),
            };
            change!(reach, owners.delete_quota, request)?;
            if context.for_people() {
                return context.say(format_args!("{} has no quota", request.owner));
            }
            context.data(&serde_json::json!({ "owner": request.owner, "deleted": true }))
        }
    }
}
