//! Records the backups in the bucket. These commands are never refused: the proposer reads the result from the state.

use crate::{
    AdoptBackups, Backups, BeginBackup, Bucket, BucketFile, ExpireBackups, FinishBackup,
    KeptBackup, Millis, Outcome, ReportBackups, Response, State,
};

fn backups_of(state: &mut State, owner: u128) -> Option<&mut Backups> {
    let bucket = state.bucket.as_mut()?;
    (bucket.settings.owner == owner).then_some(&mut bucket.backups)
}

pub(super) fn adopt(state: &mut State, now: Millis, command: &AdoptBackups) -> Outcome {
    if let Some(backups) = backups_of(state, command.owner)
        && !backups.is_adopted
    {
        backups.is_adopted = true;

        let mut replaced_at = None;
        for (&id, &stored_bytes) in command.found.iter().rev() {
            let taken_at = id.time().min(now);
            backups.kept.insert(
                id,
                KeptBackup {
                    taken_at,
                    replaced_at,
                    stored_bytes,
                    is_inherited: true,
                },
            );
            replaced_at = Some(taken_at);
        }
    }

    Ok(Response::Done)
}

pub(super) fn begin(state: &mut State, command: &BeginBackup) -> Outcome {
    if let Some(backups) = backups_of(state, command.owner)
        && backups.is_adopted
        && Some(command.id) > backups.open.max(backups.newest_id())
    {
        backups.open = Some(command.id);
    }

    Ok(Response::Done)
}

pub(super) fn finish(state: &mut State, now: Millis, command: &FinishBackup) -> Outcome {
    let &FinishBackup {
        owner,
        id,
        stored_bytes,
    } = command;

    if let Some(backups) = backups_of(state, owner)
        && backups.newest_id() < Some(id)
        && Some(id) <= backups.open
    {
        if let Some(previous) = backups.kept.values_mut().next_back() {
            previous.replaced_at = Some(now);
        }
        backups.kept.insert(
            id,
            KeptBackup {
                taken_at: now,
                replaced_at: None,
                stored_bytes,
                is_inherited: false,
            },
        );

        if backups.open == Some(id) {
            backups.open = None;
            backups.held = Default::default();
        }
    }

    Ok(Response::Done)
}

pub(super) fn expire(state: &mut State, command: &ExpireBackups) -> Outcome {
    if let Some(backups) = backups_of(state, command.owner) {
        let newest = backups.newest_id();
        backups
            .kept
            .retain(|id, _| Some(*id) == newest || !command.ids.contains(id));
    }

    Ok(Response::Done)
}

pub(super) fn report(state: &mut State, command: &ReportBackups) -> Outcome {
    if let Some(backups) = backups_of(state, command.owner) {
        backups.problem.clone_from(&command.problem);
    }

    Ok(Response::Done)
}

/// Forgets a complete upload. Nothing else may remove or replace an entry of [`Bucket::files`].
pub(super) fn forget_file(bucket: &mut Bucket, file: &BucketFile) {
    if let Some(uploaded) = bucket.files.remove(file)
        && bucket.backups.open.is_some()
    {
        bucket
            .backups
            .held
            .insert(uploaded.id, uploaded.stored_bytes);
    }
}
