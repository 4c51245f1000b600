//! `fpagent share`, `unshare` and `quota`: sharing and limits.

use client::{ask, change, failure::Failure};
use domain::EVERYONE;
use proto::v1::{
    DeleteQuotaRequest, GetQuotaRequest, GetVolumeRequest, ListQuotasRequest, Quota,
    SetQuotaRequest, ShareRequest,
    share_request::{Object, With},
};

use crate::{
    args::owner::{GrantArgs, QuotaCommand, ShareArgs, Shared},
    context::Context,
    views::{
        owner::{QuotaView, sharing_text},
        volume::VolumeView,
    },
};

/// Shares an object, or with `--stop` ends its sharing.
pub(crate) async fn share(context: &Context, args: ShareArgs) -> Result<(), Failure> {
    let ShareArgs {
        grant,
        stop,
        writable,
    } = args;
    let is_volume = grant.kind == Shared::Volume;
    if writable && !is_volume {
        return Err(Failure::usage(
            "--writable is only for volumes",
            "leave it out",
        ));
    }

    let name = grant.name.clone();
    let request = ShareRequest {
        object: Some(match grant.kind {
            Shared::Image | Shared::Layer => Object::Image(grant.name),
            Shared::Snapshot => Object::Snapshot(grant.name),
            Shared::Vm => Object::Vm(grant.name),
            Shared::Volume => Object::Volume(grant.name),
        }),
        with: Some(match grant.with {
            everyone if everyone == EVERYONE => With::Everyone(true),
            owner => With::Owner(owner),
        }),
        stop,
        writable,
        request_id: grant.change.id(),
    };
    let reach = context.reach()?;
    let shared = change!(reach, owners.share, request)?;

    let sharing = shared.sharing.unwrap_or_default();
    if !context.for_people() {
        return context.data(&sharing);
    }

    let text = if is_volume {
        let request = GetVolumeRequest {
            volume: name.clone(),
        };
        VolumeView::from(ask!(reach, volumes.get_volume, request.clone())?).sharing_text()
    } else {
        sharing_text(&sharing)
    };
    context.say(format_args!("{name}: {text}"))
}

pub(crate) async fn unshare(context: &Context, grant: GrantArgs) -> Result<(), Failure> {
    let args = ShareArgs {
        grant,
        stop: true,
        writable: false,
    };
    share(context, args).await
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
                    volumes: amounts.volumes,
                    volume_bytes: amounts.volume_space,
                    rates: args.rates.rates(),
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
