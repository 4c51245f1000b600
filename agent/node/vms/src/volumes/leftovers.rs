//! Deletes the files of volumes: all of them for a tombstone, and the copies that a move has made obsolete. Any other
//! folder stays, even if the state does not know it. The caller holds the slot's `moving`.

use std::{io, time::Duration};

use domain::{MoveVolume, NodeId, ObjectId, Purged, Volume, VolumeLocation};
use os::failpoint;
use proto::peer::VolumeVersion;
use tokio::{fs::try_exists, time::timeout};

use super::{
    directories,
    errors::VolumeError,
    servers::Servers,
    slots::{RoundResult, Slot},
};

/// How long the node of a volume may take to confirm its files.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

/// Deletes the files of a deleted volume, and reports that. The files of a host folder are not among them.
pub(super) async fn purge(servers: &Servers, slot: &Slot) -> Result<(), VolumeError> {
    let _turn = slot.turn.lock().await;
    servers.stop(slot).await?;
    discard_arriving(servers, slot).await?;
    failpoint::reached("volume.stopped");

    let local = servers.folders.of(slot.id);
    if try_exists(&local).await? {
        directories::delete(&servers.folders.local, local).await?;
    } else if let Some(shared) = servers.shared_folder() {
        shared.id().await?.ok_or(VolumeError::NoSharedFolder)?;
        directories::delete(&shared.root, shared.root.join(slot.id.to_string())).await?;
    }
    failpoint::reached("volume.deleted");

    let purged = Purged {
        node: servers.cluster.here(),
        objects: vec![ObjectId::Volume(slot.id)],
    };
    servers.propose(purged.into()).await
}

pub(super) async fn discard_arriving(servers: &Servers, slot: &Slot) -> io::Result<()> {
    slot.importer.stop().await?;
    directories::delete(&servers.folders.local, servers.folders.arriving(slot.id)).await
}

/// Takes or discards a copy from another node, once the state has decided its move.
pub(super) async fn settle_arriving(
    servers: &Servers,
    slot: &Slot,
    volume: &Volume,
) -> io::Result<RoundResult> {
    if !try_exists(servers.folders.arriving(slot.id)).await? {
        return Ok(RoundResult::Settled);
    }

    match (servers.folders.arrived(slot.id).await?, &volume.location) {
        (None, _) => {}
        (Some(_), VolumeLocation::Node { node, .. }) if *node == servers.cluster.here() => {
            let _turn = slot.turn.lock().await;
            servers.folders.promote(slot.id).await?;
        }
        (Some(arrived), VolumeLocation::Node { moves, .. }) if *moves > arrived => {}
        (Some(_), VolumeLocation::Node { .. }) => return Ok(RoundResult::Active),
        // The source was lost, so this may be the last copy.
        (Some(_), _) => return Ok(RoundResult::Settled),
    }
    discard_arriving(servers, slot).await?;
    Ok(RoundResult::Settled)
}

/// Decides about a folder that this node has served, while the state has the volume on another node.
pub(super) async fn settle_old_copy(
    servers: &Servers,
    slot: &Slot,
    volume: &Volume,
) -> Result<(), VolumeError> {
    let folder = servers.folders.of(slot.id);
    if !try_exists(&folder).await? {
        return Ok(());
    }

    let is_restored = servers.cluster.state().review.restored_at.is_some();
    let (node, moves) = match volume.location {
        VolumeLocation::Node { node, moves } => (node, moves),
        VolumeLocation::Lost { node }
            if is_restored && !is_exported(servers, slot, volume).await? =>
        {
            return repeat_move(servers, slot, node, 0).await;
        }
        _ => return Ok(()),
    };

    let cluster = &servers.cluster;
    let mut peer = cluster.peers.volume_client(node)?;
    let version = VolumeVersion {
        volume: slot.id.to_string(),
        moves,
    };
    let answer = timeout(CONFIRM_TIMEOUT, peer.confirm_volume(version)).await?;
    let answer = answer.map_err(|status| VolumeError::of_call(&cluster.state(), node, status))?;

    match (
        answer.into_inner().has_files,
        is_exported(servers, slot, volume).await?,
    ) {
        (true, true) => {
            failpoint::reached("volume.confirmed");
            directories::delete(&servers.folders.local, folder).await?;
        }
        (false, false) => repeat_move(servers, slot, node, moves).await?,
        _ => {
            tracing::warn!(volume = %slot.id, "keeping a copy of another node's volume; see `fpagent doctor`")
        }
    }
    Ok(())
}

async fn repeat_move(
    servers: &Servers,
    slot: &Slot,
    from: NodeId,
    moves: u64,
) -> Result<(), VolumeError> {
    tracing::warn!(volume = %slot.id, "the restored state lacks the move of a volume to this node; repeating it");
    let command = MoveVolume {
        volume: slot.id,
        from,
        to: servers.cluster.here(),
        moves,
    };
    servers.propose(command.into()).await
}

/// True if no guest has used this node's copy since it was sent to another node.
async fn is_exported(servers: &Servers, slot: &Slot, volume: &Volume) -> io::Result<bool> {
    let _turn = slot.turn.lock().await;

    // A new server answers from the disk. One that is about to end would also count as frozen.
    servers.stop(slot).await?;
    let status = slot.server.start(&servers.local_settings(volume)).await?;
    servers.stop(slot).await?;
    Ok(status.is_frozen)
}
