//! `fpagent snapshot`: creates, shows, changes and deletes snapshots.

use proto::v1::{
    CaptureMode, CreateSnapshotRequest, DeleteSnapshotRequest, GetSnapshotRequest,
    ReplicateSnapshotRequest, TagSnapshotRequest, WarmSnapshotRequest,
};

use crate::{args::snapshot::SnapshotCommand, context::Context, views::snapshot::SnapshotView};
use client::{ask, change, failure::Failure, progress::Progress, reach::Reach};

pub(crate) async fn run(context: &Context, command: SnapshotCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    match command {
        SnapshotCommand::Create {
            vm,
            name,
            message,
            mode,
            replicas,
            wait,
            no_wait,
            keep,
            owner,
            change,
        } => {
            let _progress = Progress::spinner(format!("capturing {vm}"));
            let mode = CaptureMode::from(mode).into();
            let request = CreateSnapshotRequest {
                vm,
                name,
                mode,
                owner: owner.owner,
                keep: keep.keep(),
                replicas: replicas.unwrap_or_default(),
                wait,
                no_wait,
                message: message.unwrap_or_default(),
                request_id: change.id(),
            };
            let created = change!(reach, snapshots.create_snapshot, request)?;
            context.one(SnapshotView::from(created))
        }
        SnapshotCommand::Export(args) => super::archive::export(context, args).await,
        SnapshotCommand::Import(args) => super::archive::import(context, args).await,

        SnapshotCommand::Ls { all, checkpoints } => {
            let listed = reach.call(async |attempt| {
                attempt
                    .list_snapshots_with::<SnapshotView>(checkpoints)
                    .await
            });
            context.list_with_cache(listed.await?, all, |snapshot| {
                snapshot.tags.is_empty() && snapshot.name.starts_with(proto::BUILD_PREFIX)
            })
        }
        SnapshotCommand::Show { snapshot } => {
            let request = GetSnapshotRequest { snapshot };
            let shown = ask!(reach, snapshots.get_snapshot, request.clone())?;
            context.show(&SnapshotView::from(shown))
        }

        SnapshotCommand::Tag {
            snapshot,
            name,
            change,
        } => {
            let request = TagSnapshotRequest {
                snapshot,
                name,
                request_id: change.id(),
            };
            let tagged = change!(reach, snapshots.tag_snapshot, request)?;
            context.one(SnapshotView::from(tagged))
        }
        SnapshotCommand::Ready {
            snapshot,
            count,
            change,
        } => {
            let request = WarmSnapshotRequest {
                snapshot,
                count,
                request_id: change.id(),
            };
            let warmed = change!(reach, snapshots.warm_snapshot, request)?;
            context.one(SnapshotView::from(warmed))
        }
        SnapshotCommand::Replicate {
            snapshot,
            replicas,
            all_nodes,
            wait,
            change,
        } => {
            let _progress = wait.then(|| Progress::spinner(format!("copying {snapshot}")));
            let request = ReplicateSnapshotRequest {
                snapshot,
                replicas: replicas.unwrap_or(0),
                all_nodes,
                wait,
                request_id: change.id(),
            };
            let replicated = change!(reach, snapshots.replicate_snapshot, request)?;
            context.one(SnapshotView::from(replicated))
        }
        SnapshotCommand::Rm { snapshots, change } => {
            let count = snapshots.len();
            for (index, snapshot) in snapshots.into_iter().enumerate() {
                remove(context, &reach, snapshot, change.id_of(index, count)).await?;
            }
            Ok(())
        }
    }
}

async fn remove(
    context: &Context,
    reach: &Reach,
    snapshot: String,
    request_id: String,
) -> Result<(), Failure> {
    let progress = Progress::spinner(format!("deleting {snapshot}"));
    let request = DeleteSnapshotRequest {
        snapshot,
        request_id,
    };
    let completed = change!(reach, snapshots.delete_snapshot, request)?.completed;
    drop(progress);

    if context.for_people() {
        let rest = if completed {
            ""
        } else {
            "; its node removes the rest when it is back"
        };
        return context.say(format_args!("{} deleted{rest}", request.snapshot));
    }
    context.data(
        &serde_json::json!({ "name": request.snapshot, "deleted": true, "completed": completed }),
    )
}
