//! The only function that changes the state. The state machine calls it for every committed proposal, in log order.
//!
//! Each command first validates everything and then changes the state. A refused command therefore leaves the state
//! unchanged.

mod authority;
mod backups;
mod boot_disk;
mod build;
mod capture;
mod checkpoint;
mod completion;
mod devices;
mod drain;
mod egress;
mod eviction;
mod expiry;
mod fields;
mod fork;
mod group;
mod group_places;
mod guest_paths;
mod ha;
mod image;
mod import;
mod isolation;
mod keys;
mod layers;
mod leaving;
mod life;
mod map;
mod membership;
mod moving;
mod new_operation;
mod new_vm;
mod operation;
mod origin;
mod past;
mod placement;
mod preconditions;
mod published;
mod quota;
mod rates;
mod reassignment;
mod relocation;
mod removal;
mod replicas;
mod rescue;
mod reset;
mod resize;
mod resized;
mod resume;
mod review;
mod running_steps;
mod schedule;
mod secrets;
mod serving;
mod settings;
mod share;
mod size;
mod snapshot;
mod store;
mod suspensions;
mod template;
mod thinning;
mod trails;
mod vm;
mod volume;
mod volume_location;
mod volume_mounts;
mod yielding;

use self::fields::invalid;
pub(crate) use self::membership::add_features;
use crate::{
    command::Command,
    events::Before,
    model::{Millis, State},
    owners::Actor,
    problem::Problem,
    proposal::Proposal,
    requests::RequestRecord,
    response::{Outcome, Rejection},
    version::THIRD,
};

pub(super) use authority::revoke;
pub use boot_disk::places_of_boots;
pub use build::{BUILD_LEASE, UPLOAD_TIME};
pub(super) use completion::forget_stay;
pub use devices::find_device;
pub use fork::{memory_of_children, places_of_fork};
pub(super) use leaving::use_stored_points;
pub(super) use map::end as end_map;
pub(super) use membership::add_node;
pub use operation::SHUTDOWN_SESSIONS;
pub(super) use operation::fail_operation;
pub use placement::PlacementRequest;
pub use removal::{dependents_of_image, dependents_of_snapshot};
pub(super) use resized::release_unshared;
pub(super) use review::note_lost_steps;

/// Maximum length of a request id.
const MAX_REQUEST_ID: usize = 64;

/// Applies a proposal to the state.
///
/// A known request id returns the stored outcome of the first attempt, accepted or refused, without any further effect.
/// A refusal changes nothing except that the outcome of the request is stored.
pub fn apply(state: &mut State, proposal: &Proposal) -> Outcome {
    let Some(key) = &proposal.request else {
        return command(state, &proposal.by, proposal.now, &proposal.command);
    };
    if !is_request_id(&key.id) {
        return Err(invalid("requestId", Problem::BadRequestId));
    }
    if let Some(known) = state.requests.get(&proposal.by.owner, &key.id) {
        if known.body == key.body {
            return known.outcome.clone();
        }
        return Err(Rejection::RequestIdReused { id: key.id.clone() });
    }
    // Versions 1 and 2 store refusals as text. A member that loads the state must get what this member has.
    let stores_text = state.version < THIRD;
    let mut outcome = command(state, &proposal.by, proposal.now, &proposal.command);
    if let (Err(rejection), true) = (&mut outcome, stores_text) {
        rejection.replace_codes_by_text();
    }
    state.requests.insert(
        &proposal.by.owner,
        &key.id,
        RequestRecord {
            body: key.body,
            outcome: outcome.clone(),
        },
    );
    outcome
}

/// True if a request id has a valid form.
fn is_request_id(id: &str) -> bool {
    (1..=MAX_REQUEST_ID).contains(&id.len())
        && id
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-')
}

/// Carries out a command and records its events.
fn command(state: &mut State, by: &Actor, now: Millis, command: &Command) -> Outcome {
    let before = Before::of(state);
    let outcome = yielding::with_room(state, by, now, command, |state| {
        carry_out(state, by, now, command)
    });
    state.snapshots.reindex();
    // A refusal changes nothing, so it has no events.
    if outcome.is_ok() {
        review::conclude(state);
        devices::assign(state);
        before.tell(state, now);
    }
    outcome
}

/// Dispatches a command to its module.
fn carry_out(state: &mut State, by: &Actor, now: Millis, command: &Command) -> Outcome {
    match command {
        Command::Found(c) => membership::found(state, now, c),
        Command::Migrate(command) => membership::migrate(state, now, command.reaches_0_8),
        Command::CreateToken(c) => membership::create_token(state, now, c),
        Command::RevokeToken(c) => membership::revoke_token(state, &c.id),
        Command::IssueCertificate(c) => membership::issue_certificate(state, now, c),
        Command::RevokeCertificate(c) => membership::revoke_certificate(state, now, &c.certificate),
        Command::ReplaceAuthority(c) => authority::replace(state, now, c),
        Command::SignWithNewAuthority(c) => authority::sign_with_new(state, c.number, &c.absent),
        Command::FinishAuthority(c) => authority::finish(state, now, c.force),
        Command::ReportTrust(c) => authority::report_trust(state, c.node, &c.trust),
        Command::Join(c) => membership::join(state, now, c),
        Command::WithdrawJoin(c) => membership::withdraw_join(state, &c.key_hash),
        Command::ForgetNewcomers(_) => leaving::forget_newcomers(state, now),
        Command::ReportNode(c) => membership::report_node(state, c.node, &c.address, &c.capacity),
        Command::RaiseVersion(c) => membership::raise_version(state, c.to),
        Command::EnableFeatures(c) => membership::enable_features(state, now, &c.features),
        Command::MoveNode(c) => membership::move_node(state, c.node, &c.address),
        Command::DeleteNode(c) => leaving::delete_node(state, by, now, &c.node, c.force),
        Command::LabelNode(c) => membership::label_node(state, &c.node, &c.set, &c.remove),
        Command::CordonNode(c) => membership::cordon_node(state, &c.node, c.schedulable),
        Command::DrainNode(c) => drain::drain_node(state, now, c),
        Command::ReportDrainCopies(c) => drain::report_copies(state, c),
        Command::WakeNode(c) => drain::wake(state, c),
        Command::StayOnNode(c) => moving::stay_on_node(state, c.node, c.vm, &c.reason),

        Command::ImportImage(c) => image::import(state, by, now, c),
        Command::ReportImage(c) => image::report(state, c.image, c.node),
        Command::DeleteImage(c) => image::delete(state, by, now, &c.image),
        Command::SetBootTimeout(c) => {
            image::set_boot_timeout(state, by, &c.image, c.boot_timeout_ms)
        }

        Command::CreateVm(c) => new_vm::create(state, by, now, c),
        Command::SetPower(c) => vm::set_power(state, by, now, &c.vm, c.action),
        Command::DeleteVm(c) => vm::delete(state, by, now, &c.vm, c.force),
        Command::ResizeVm(c) => resize::resize(state, by, c),
        Command::ReportSize(c) => resize::report(state, c),
        Command::SetLayers(c) => layers::set(state, by, &c.vm, &c.to),
        Command::ReportLayers(c) => layers::report(state, c),
        Command::ReportDevices(c) => devices::report(state, c.node, &c.all),
        Command::ReleaseDevice(c) => devices::release(state, &c.node, &c.address, &c.name),
        Command::ReclaimDevice(c) => devices::reclaim(state, &c.node, &c.address),
        Command::CreateKey(c) => keys::create(state, now, c),
        Command::RedeemLink(c) => keys::redeem(state, now, c),
        Command::SetServing(c) => serving::change(state, by, now, &c.vm, c.change),
        Command::ReportPorts(c) => published::report(state, c.vm, &c.ports),
        Command::ReportVms(c) => vm::report(state, now, c.node, &c.reports),
        Command::ReportHost(c) => review::report(state, now, c),
        Command::ReportSteps(c) => vm::report_steps(state, c.vm, c.boot, &c.failed),

        Command::CreateSnapshot(c) => capture::create_snapshot(state, by, now, c),
        Command::Fork(c) => fork::fork(state, by, now, c),
        Command::ForkGroup(c) => group::fork(state, by, now, c),
        Command::GroupCaptured(c) => group::captured(state, now, &c.captured),
        Command::ReportGroup(c) => group::report(state, now, &c.results),
        Command::DeleteGroup(c) => group::delete(state, by, now, &c.group, c.force),
        Command::ResetVm(c) => reset::reset(state, by, now, c),
        Command::ClaimResume(c) => resume::claim(state, c),
        Command::ReassignResume(c) => resume::reassign(state, now, c),
        Command::ClaimVms(c) => reassignment::claim(state, c),
        Command::ReassignVms(c) => reassignment::reassign(state, c),
        Command::SuspendVm(c) => reset::suspend(state, by, now, c),
        Command::MoveVm(c) => moving::begin(state, by, now, c),
        Command::Arrive(c) => moving::arrive(state, now, c),
        Command::SnapshotReady(c) => operation::snapshot_ready(state, now, c.operation, &c.content),
        Command::ReportChildren(c) => {
            operation::report_children(state, now, c.operation, &c.results)
        }
        Command::FailOperation(c) => operation::give_up(state, now, c),
        Command::CloseParts(c) => operation::close_parts(state, now, c.node, &c.reason),
        Command::CancelOperation(c) => operation::cancel_operation(state, by, &c.operation),
        Command::TagSnapshot(c) => snapshot::tag(state, by, &c.snapshot, &c.name),
        Command::WarmSnapshot(c) => {
            snapshot::warm(state, by, &c.snapshot, c.vm.as_deref(), c.count)
        }
        Command::ReplicateSnapshot(c) => replicas::replicate(state, by, c),
        Command::ProtectVm(c) => ha::protect(state, by, now, c),
        Command::GuardVms(c) => ha::guarded(state, c.node, &c.vms),
        Command::RestoreVms(c) => ha::restore(state, now, c.node, c.silent_for, &c.candidates),
        Command::TakeScheduled(c) => schedule::take(state, now, c),
        Command::SetCheckpoints(c) => checkpoint::set(state, by, now, c),
        Command::BeginStep(c) => running_steps::begin(state, c),
        Command::RecordSteps(c) => checkpoint::record(state, now, c),
        Command::SaveBeforeUndo(c) => checkpoint::save_before_undo(state, by, now, c),
        Command::ThinCheckpoints(c) => yielding::free_disk(state, now, c),
        Command::PlaceCopies(c) => replicas::place(state, &c.candidates, &c.lost),
        Command::DeleteSnapshot(c) => removal::delete_snapshot(state, by, now, &c.snapshot),
        Command::LostSnapshot(c) => {
            removal::lost_snapshot(state, now, c.snapshot, c.node, &c.reason)
        }
        Command::HoldSnapshot(c) => snapshot::hold(state, now, c.snapshot, c.node),
        Command::SecureSnapshot(c) => {
            snapshot::secure(state, now, c.snapshot, c.node, &c.checksums)
        }

        Command::CreateLease(c) => life::create(state, by, now, c.id, c.ttl),
        Command::RenewLease(c) => life::renew(state, by, now, &c.lease),
        Command::EndLease(c) => life::end(state, by, now, &c.lease),
        Command::SetLife(c) => life::set(state, by, now, &c.object, c.life),
        Command::Expire(_) => life::expire(state, now),

        Command::StartMap(c) => map::start(state, by, now, c),
        Command::PlaceMap(c) => map::place(state, now, c.map, c.epoch, &c.candidates),
        Command::TakeMap(c) => map::take(state, now, c),
        Command::ReportMap(c) => map::report(state, c),
        Command::EndMap(c) => map::finish(state, now, c),
        Command::CancelMap(c) => map::cancel(state, by, now, &c.map),
        Command::DeleteMap(c) => map::delete(state, by, now, &c.map, c.force),

        Command::Share(c) => share::share(state, by, now, c),

        Command::CreateVolume(c) => volume::create(state, by, now, c),
        Command::ResizeVolume(c) => volume::resize(state, by, c),
        Command::DeleteVolume(c) => volume::delete(state, by, now, c),
        Command::VolumeCreated(c) => volume::report_created(state, c.volume),
        Command::ReportVolumeUsage(c) => volume::report_usage(state, &c.used),
        Command::ReportVolumeFolder(c) => volume_location::report_folder(state, c),
        Command::MoveVolume(c) => volume_location::finish_move(state, c),
        Command::ReportDrainVolumes(c) => drain::report_volumes(state, c),

        Command::SetEgress(c) => egress::set(state, by, &c.vm, &c.change),
        Command::SetEgressLimit(c) => egress::set_limit(state, &c.owner, c.limit.as_ref()),
        Command::CreateVault(c) => secrets::create_vault(state, c),
        Command::PutSecret(c) => secrets::put(state, by, now, c),
        Command::DeleteSecret(c) => secrets::delete(state, by, &c.name),

        Command::SetLock(c) => life::lock(state, by, &c.lease, c.lock.as_deref()),
        Command::TagTemplate(c) => template::tag(state, by, now, c),
        Command::DeleteTemplate(c) => template::delete(state, by, now, c),
        Command::CreateBuild(c) => build::create(state, by, now, c),
        Command::AdvanceBuild(c) => build::advance(state, by, now, c),
        Command::ImportSnapshot(c) => import::import(state, by, now, c),
        Command::SetQuota(c) => quota::set(state, &c.owner, c.quota),
        Command::DeleteQuota(c) => quota::delete(state, &c.owner),
        Command::SetIsolationLimit(c) => isolation::set_limit(state, &c.owner, c.limit),

        Command::SetImageCopies(c) => eviction::set_image_copies(state, by, c),
        Command::Evict(c) => eviction::evict(state, now, c),
        Command::SetBucket(c) => store::set(state, &c.settings),
        Command::UnsetBucket(c) => store::unset(state, by, c.force),
        Command::BeginUploads(c) => store::begin_uploads(state, now, c),
        Command::FinishUploads(c) => store::finish_uploads(state, now, c),
        Command::AbandonUploads(c) => store::abandon_uploads(state, &c.uploads),
        Command::LoseUploads(c) => store::lose_uploads(state, &c.uploads),
        Command::ReleaseFiles(_) => store::release_files(state),
        Command::AdoptBackups(c) => backups::adopt(state, now, c),
        Command::BeginBackup(c) => backups::begin(state, c),
        Command::FinishBackup(c) => backups::finish(state, now, c),
        Command::ExpireBackups(c) => backups::expire(state, c),
        Command::ReportBackups(c) => backups::report(state, c),
        Command::SetSecondCopies(c) => replicas::set_second_copies(state, c.scope),
        Command::Purged(c) => removal::purged(state, c.node, &c.objects),
    }
}
