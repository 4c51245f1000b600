//! `fpagent volume`: creates, shows, resizes and deletes volumes.

use client::{ask, change, failure::Failure};
use proto::v1::{
    CreateVolumeRequest, DeleteVolumeRequest, GetVolumeRequest, ResizeVolumeRequest,
    UpdatePathRequest,
};

use super::removal::remove_all;
use crate::{args::volume::VolumeCommand, context::Context, views::volume::VolumeView};

pub(super) async fn run(context: &Context, command: VolumeCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    match command {
        VolumeCommand::Create(args) => {
            let permissions = args.chown;
            let request = CreateVolumeRequest::from(args);
            let created = change!(reach, volumes.create_volume, request)?;

            if permissions.is_some() {
                let request = UpdatePathRequest {
                    volume: created.id.clone(),
                    path: "/".to_owned(),
                    permissions,
                };
                ask!(reach, volume_content.update_path, request.clone()).inspect_err(|_| {
                    eprintln!(
                        "fpagent: volume {} exists, but belongs to root",
                        created.name
                    );
                })?;
            }
            context.one(VolumeView::from(created))
        }
        VolumeCommand::Ls => {
            let listed = reach.call(async |attempt| attempt.list_volumes::<VolumeView>().await);
            context.list(&listed.await?)
        }
        VolumeCommand::Show { volume } => {
            let request = GetVolumeRequest { volume };
            let shown = ask!(reach, volumes.get_volume, request.clone())?;
            context.show(&VolumeView::from(shown))
        }
        VolumeCommand::Resize {
            volume,
            size,
            change,
        } => {
            let request = ResizeVolumeRequest {
                volume,
                limit_bytes: size,
                request_id: change.id(),
            };
            let resized = change!(reach, volumes.resize_volume, request)?;
            context.one(VolumeView::from(resized))
        }
        VolumeCommand::Rm {
            volumes,
            force,
            change,
        } => {
            remove_all(context, volumes, &change, async |volume, request_id| {
                let request = DeleteVolumeRequest {
                    volume,
                    force,
                    request_id,
                };
                change!(reach, volumes.delete_volume, request).map(|answer| answer.completed)
            })
            .await
        }
    }
}
