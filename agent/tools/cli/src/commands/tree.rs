//! `fpagent tree`: shows which VM was forked from which.

use std::io::Write as _;

use proto::v1::{GetQuotaRequest, GetSnapshotRequest};
use serde_json::json;

use crate::{
    args::snapshot::TreeArgs,
    context::Context,
    diagram,
    tree::{Forest, LinePieces, RootError, draw},
    views::{snapshot::SnapshotView, vm::VmView},
};
use client::{ask, failure::Failure, reach::Reach};

pub(super) async fn forest(reach: &Reach) -> Result<Forest, Failure> {
    forest_with(reach, None).await
}

/// Also has `step`, which lists leave out if it is a checkpoint without forks.
async fn forest_with(reach: &Reach, step: Option<SnapshotView>) -> Result<Forest, Failure> {
    let vms = reach.call(async |attempt| attempt.list_vms::<VmView>().await);
    let vms = vms.await?;
    let snapshots = reach.call(async |attempt| attempt.list_snapshots::<SnapshotView>().await);
    let mut snapshots = snapshots.await?;
    snapshots.extend(step);
    Ok(Forest::new(&vms, &snapshots))
}

pub(crate) async fn run(context: &Context, mut args: TreeArgs) -> Result<(), Failure> {
    let reach = context.reach()?;
    let mut step = None;
    if let Some(root) = &mut args.root
        && root.contains('~')
    {
        let request = GetSnapshotRequest {
            snapshot: root.clone(),
        };
        let found = ask!(reach, snapshots.get_snapshot, request.clone())?;
        *root = format!("@{}", found.id);
        step = Some(found.into());
    }

    let forest = forest_with(&reach, step).await?;
    let (trees, one) = match &args.root {
        Some(root) => {
            // With a single owner, no name can be ambiguous between owners.
            let own = if forest.owners() > 1 {
                own(&reach).await?
            } else {
                String::new()
            };
            (vec![forest.below(root, &own)?], true)
        }
        None => (forest.whole(), false),
    };
    if let Some(language) = args.format {
        return context.say(diagram::write(&trees, language));
    }
    if context.for_people() {
        let drawn = draw(&trees, LinePieces::for_locale());
        return Ok(std::io::stdout().lock().write_all(drawn.as_bytes())?);
    }
    match trees.first() {
        Some(tree) if one => context.data(tree),
        _ => context.data(&json!({ "items": trees })),
    }
}

/// Returns the caller's owner, whose objects come first when a bare name matches several.
async fn own(reach: &Reach) -> Result<String, Failure> {
    let quota = ask!(reach, owners.get_quota, GetQuotaRequest::default())?;
    Ok(quota.owner)
}

impl From<RootError> for Failure {
    fn from(error: RootError) -> Self {
        let hint = match &error {
            RootError::NotFound(_) => "`fpagent vm ls` and `fpagent snapshot ls` list all objects",
            RootError::Ambiguous { .. } => {
                "give more of the id, write a snapshot as @NAME, or add the owner: OWNER/NAME"
            }
        };
        Self::refused(error, hint)
    }
}
