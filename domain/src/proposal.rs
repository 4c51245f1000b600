//! Proposals: commands with their context. Also states which commands may be sent again.

use crate::{command::Command, layout::layouts, model::Millis, owners::Actor};

/// A command with its context, as proposed to Raft.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// Identifies the request that the command carries out. `None` for agents' own reports.
    pub request: Option<RequestKey>,
    /// The user on whose behalf the command runs. Objects that this user may not see are treated as missing.
    pub by: Actor,
    /// The proposer's time.
    pub now: Millis,
    pub command: Command,
}

/// Identifies a request and its content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestKey {
    /// The request id chosen by the client.
    pub id: String,
    /// SHA-256 of the request's body.
    pub body: [u8; 32],
}

impl Command {
    /// True if the command may be sent again without a request id: applying it a second time directly after the first
    /// changes nothing and gives the same answer. Holds for nodes' reports about themselves. One harmless exception: if
    /// the last dependent of a snapshot is gone when the snapshot becomes ready, the snapshot is deleted at once, and a
    /// repeated `SnapshotReady` is refused.
    pub fn is_repeatable(&self) -> bool {
        match self {
            Self::Found(_)
            | Self::Migrate(_)
            | Self::BeginStep(_)
            | Self::RecordSteps(_)
            | Self::ReportNode(_)
            | Self::SignWithNewAuthority(_)
            | Self::ReportTrust(_)
            | Self::CreateVault(_)
            | Self::RaiseVersion(_)
            | Self::EnableFeatures(_)
            | Self::MoveNode(_)
            | Self::WithdrawJoin(_)
            | Self::ForgetNewcomers(_)
            | Self::ReportImage(_)
            | Self::ReportPorts(_)
            | Self::ReportSize(_)
            | Self::ReportLayers(_)
            | Self::ReportDevices(_)
            | Self::ReclaimDevice(_)
            | Self::ReportVms(_)
            | Self::ReportSteps(_)
            | Self::SnapshotReady(_)
            | Self::GroupCaptured(_)
            | Self::ReportGroup(_)
            | Self::Arrive(_)
            | Self::ClaimResume(_)
            | Self::ReassignResume(_)
            | Self::ClaimVms(_)
            | Self::ReassignVms(_)
            | Self::ReportHost(_)
            | Self::StayOnNode(_)
            | Self::ReportDrainCopies(_)
            | Self::BeginUploads(_)
            | Self::FinishUploads(_)
            | Self::AbandonUploads(_)
            | Self::LoseUploads(_)
            | Self::ReleaseFiles(_)
            | Self::AdoptBackups(_)
            | Self::BeginBackup(_)
            | Self::FinishBackup(_)
            | Self::ExpireBackups(_)
            | Self::ReportBackups(_)
            | Self::WakeNode(_)
            | Self::ReportChildren(_)
            | Self::FailOperation(_)
            | Self::CloseParts(_)
            | Self::LostSnapshot(_)
            | Self::HoldSnapshot(_)
            | Self::SecureSnapshot(_)
            | Self::PlaceCopies(_)
            | Self::GuardVms(_)
            | Self::RestoreVms(_)
            | Self::RenewLease(_)
            | Self::SetLock(_)
            | Self::AdvanceBuild(_)
            | Self::PlaceMap(_)
            | Self::TakeMap(_)
            | Self::ReportMap(_)
            | Self::EndMap(_)
            | Self::Expire(_)
            | Self::SetImageCopies(_)
            | Self::SetIsolationLimit(_)
            | Self::VolumeCreated(_)
            | Self::ReportVolumeUsage(_)
            | Self::ReportVolumeFolder(_)
            | Self::MoveVolume(_)
            | Self::ReportDrainVolumes(_)
            | Self::Purged(_) => true,

            Self::CreateToken(_)
            | Self::SetCheckpoints(_)
            | Self::SaveBeforeUndo(_)
            | Self::RevokeToken(_)
            | Self::IssueCertificate(_)
            | Self::RevokeCertificate(_)
            | Self::ReplaceAuthority(_)
            | Self::FinishAuthority(_)
            | Self::Join(_)
            | Self::DeleteNode(_)
            | Self::LabelNode(_)
            | Self::CordonNode(_)
            | Self::DrainNode(_)
            | Self::ImportImage(_)
            | Self::DeleteImage(_)
            | Self::SetBootTimeout(_)
            | Self::CreateVm(_)
            | Self::SetPower(_)
            | Self::DeleteVm(_)
            | Self::ResizeVm(_)
            | Self::SetLayers(_)
            | Self::ReleaseDevice(_)
            | Self::CreateSnapshot(_)
            | Self::ResetVm(_)
            | Self::SuspendVm(_)
            | Self::MoveVm(_)
            | Self::Fork(_)
            | Self::ForkGroup(_)
            | Self::DeleteGroup(_)
            | Self::CancelOperation(_)
            | Self::TagSnapshot(_)
            | Self::WarmSnapshot(_)
            | Self::ReplicateSnapshot(_)
            | Self::ProtectVm(_)
            | Self::TakeScheduled(_)
            | Self::DeleteSnapshot(_)
            | Self::CreateLease(_)
            | Self::EndLease(_)
            | Self::StartMap(_)
            | Self::CancelMap(_)
            | Self::DeleteMap(_)
            | Self::SetLife(_)
            | Self::Share(_)
            | Self::CreateKey(_)
            | Self::RedeemLink(_)
            | Self::SetServing(_)
            | Self::SetEgress(_)
            | Self::SetEgressLimit(_)
            | Self::TagTemplate(_)
            | Self::DeleteTemplate(_)
            | Self::CreateBuild(_)
            | Self::ImportSnapshot(_)
            | Self::PutSecret(_)
            | Self::DeleteSecret(_)
            | Self::Evict(_)
            | Self::ThinCheckpoints(_)
            | Self::SetQuota(_)
            | Self::SetBucket(_)
            | Self::UnsetBucket(_)
            | Self::SetSecondCopies(_)
            | Self::CreateVolume(_)
            | Self::ResizeVolume(_)
            | Self::DeleteVolume(_)
            | Self::DeleteQuota(_) => false,
        }
    }
}

layouts! {
    struct Proposal { request, by, now, command }
    struct RequestKey { id, body }
}
