//! Proposals: commands with their context. Also states which commands may be sent again.

use super::{command::Command, model::Millis, owners::Actor};

/// A command with its context, as proposed to Raft.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// Identifies the request that the command carries out. `None` for agents' own reports.
    pub request: Option<RequestKey>,
    /// The user on whose behalf the command runs. Objects that this user may not see are treated as missing.
    pub by: Actor,
    /// The proposer's time.
    pub now: Millis,
    /// The command.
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
            Self::Found { .. }
            | Self::ReportNode { .. }
            | Self::SignWithNewAuthority { .. }
            | Self::ReportTrust { .. }
            | Self::RaiseVersion { .. }
            | Self::MoveNode { .. }
            | Self::WithdrawJoin { .. }
            | Self::ForgetNewcomers
            | Self::ReportImage { .. }
            | Self::ReportPorts { .. }
            | Self::ReportLayers { .. }
            | Self::ReportDevices { .. }
            | Self::ReclaimDevice { .. }
            | Self::ReportVms { .. }
            | Self::ReportSteps { .. }
            | Self::SnapshotReady { .. }
            | Self::GroupCaptured { .. }
            | Self::ReportGroup { .. }
            | Self::Arrive { .. }
            | Self::StayOnNode { .. }
            | Self::WakeNode { .. }
            | Self::ReportChildren { .. }
            | Self::FailOperation { .. }
            | Self::CloseParts { .. }
            | Self::LostSnapshot { .. }
            | Self::HoldSnapshot { .. }
            | Self::SecureSnapshot { .. }
            | Self::PlaceCopies { .. }
            | Self::GuardVms { .. }
            | Self::RestoreVms { .. }
            | Self::RenewLease { .. }
            | Self::PlaceMap { .. }
            | Self::TakeMap { .. }
            | Self::ReportMap { .. }
            | Self::EndMap { .. }
            | Self::Expire
            | Self::Purged { .. } => true,
            Self::CreateToken { .. }
            | Self::RevokeToken { .. }
            | Self::IssueCertificate { .. }
            | Self::RevokeCertificate { .. }
            | Self::ReplaceAuthority { .. }
            | Self::FinishAuthority { .. }
            | Self::Join { .. }
            | Self::DeleteNode { .. }
            | Self::LabelNode { .. }
            | Self::CordonNode { .. }
            | Self::DrainNode { .. }
            | Self::ImportImage { .. }
            | Self::DeleteImage { .. }
            | Self::SetBootTimeout { .. }
            | Self::CreateVm { .. }
            | Self::SetPower { .. }
            | Self::DeleteVm { .. }
            | Self::ResizeVm { .. }
            | Self::SetLayers { .. }
            | Self::ReleaseDevice { .. }
            | Self::CreateSnapshot { .. }
            | Self::ResetVm { .. }
            | Self::SuspendVm { .. }
            | Self::MoveVm { .. }
            | Self::Fork { .. }
            | Self::ForkGroup { .. }
            | Self::DeleteGroup { .. }
            | Self::CancelOperation { .. }
            | Self::TagSnapshot { .. }
            | Self::WarmSnapshot { .. }
            | Self::ReplicateSnapshot { .. }
            | Self::ProtectVm { .. }
            | Self::TakeScheduled { .. }
            | Self::DeleteSnapshot { .. }
            | Self::CreateLease { .. }
            | Self::EndLease { .. }
            | Self::StartMap { .. }
            | Self::CancelMap { .. }
            | Self::DeleteMap { .. }
            | Self::SetLife { .. }
            | Self::Share { .. }
            | Self::Gateway(_)
            | Self::SetQuota { .. }
            | Self::DeleteQuota { .. } => false,
        }
    }
}
