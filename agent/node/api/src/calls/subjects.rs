//! Describes the objects of calls for the audit log.

use domain::{
    Actor, CancelMap, CancelOperation, Command, CordonNode, CreateKey, CreateLease, CreateSnapshot,
    CreateToken, CreateVm, DeleteGroup, DeleteImage, DeleteMap, DeleteNode, DeleteQuota,
    DeleteSecret, DeleteSnapshot, DeleteVm, DrainNode, EndLease, Fork, ForkGroup, ForkSource,
    ImportImage, IssueCertificate, Join, LOCAL_OWNER, LabelNode, MoveVm, ObjectName, ProtectVm,
    PutSecret, ReclaimDevice, ReleaseDevice, RenewLease, ReplaceAuthority, ReplicateSnapshot,
    ResetVm, ResizeVm, RevokeCertificate, RevokeToken, SetBootTimeout, SetEgress, SetEgressLimit,
    SetLayers, SetLife, SetPower, SetQuota, SetServing, Share, StartMap, SuspendVm, TagSnapshot,
    VolumeRequests, WarmSnapshot, egress::PolicyChange,
};
use trust::authority::unit_of;

/// Describes the object of a change for the audit log.
pub(crate) fn subject(by: &Actor, command: &Command) -> String {
    match command {
        Command::RevokeToken(RevokeToken { id }) => format!("token {id}"),
        Command::IssueCertificate(IssueCertificate {
            id,
            name,
            owner,
            role,
            ..
        }) => {
            let role = unit_of(*role);
            if owner == name {
                format!("certificate {id} of {name}, {role}")
            } else {
                format!("certificate {id} of {name}, {role}, owner {owner}")
            }
        }
        Command::RedeemLink(link) => format!("key {}", link.id),
        Command::CreateKey(CreateKey { id, record, .. }) => {
            let name = &record.name;
            let role = unit_of(record.role);
            let owner = &record.owner;
            format!("key {id} of {name}, {role}, owner {owner}")
        }
        Command::SetEgress(SetEgress { vm, change }) => {
            format!("VM {vm}, {}", policy_words(change))
        }
        Command::SetEgressLimit(SetEgressLimit { owner, limit }) => match limit {
            Some(limit) => format!("owner {owner}, {limit}"),
            None => format!("owner {owner}, no limit"),
        },
        Command::SetIsolationLimit(command) => {
            format!("owner {}, {:?}", command.owner, command.limit)
        }
        Command::PutSecret(PutSecret { name, .. })
        | Command::DeleteSecret(DeleteSecret { name }) => made(by, format!("secret {name}")),
        Command::SetServing(SetServing { vm, change }) => format!("VM {vm}, {change:?}"),
        Command::RevokeCertificate(RevokeCertificate { certificate }) => {
            format!("certificate {certificate}")
        }
        Command::ReplaceAuthority(ReplaceAuthority { is_compromised, .. }) => {
            if *is_compromised {
                "authority, compromised".to_owned()
            } else {
                "authority".to_owned()
            }
        }

        Command::Join(Join { name, address, .. }) => format!("node {name} at {address}"),
        Command::LabelNode(LabelNode { node, .. })
        | Command::CordonNode(CordonNode { node, .. })
        | Command::DrainNode(DrainNode { node, .. })
        | Command::DeleteNode(DeleteNode { node, .. }) => {
            format!("node {node}")
        }
        Command::ReleaseDevice(ReleaseDevice { node, address, .. })
        | Command::ReclaimDevice(ReclaimDevice { node, address }) => {
            format!("device {address} of node {node}")
        }

        Command::ImportImage(ImportImage { name, .. }) => made(by, format!("image {name}")),
        Command::SetImageCopies(copies) => format!("image {}", copies.image),
        Command::DeleteImage(DeleteImage { image })
        | Command::SetBootTimeout(SetBootTimeout { image, .. }) => {
            format!("image {image}")
        }
        Command::CreateVm(CreateVm { name, attach, .. }) => {
            with_volumes(made(by, format!("VM {name}")), &attach.volumes)
        }
        Command::SetPower(SetPower { vm, action }) => format!("VM {vm}, {action:?}"),
        Command::DeleteVm(DeleteVm { vm, .. })
        | Command::ResetVm(ResetVm { vm, .. })
        | Command::ResizeVm(ResizeVm { vm, .. })
        | Command::SetLayers(SetLayers { vm, .. })
        | Command::ProtectVm(ProtectVm { vm, .. })
        | Command::SuspendVm(SuspendVm { vm, .. }) => format!("VM {vm}"),
        Command::MoveVm(MoveVm { vm, node, .. }) => match node {
            Some(node) => format!("VM {vm}, to node {node}"),
            None => format!("VM {vm}"),
        },
        Command::CreateSnapshot(CreateSnapshot { vm, .. }) => made(by, format!("VM {vm}")),
        Command::Fork(Fork { source, attach, .. }) => {
            with_volumes(forked(by, source), &attach.volumes)
        }
        Command::ForkGroup(ForkGroup { group, .. }) => made(by, format!("group {group}")),
        Command::DeleteGroup(DeleteGroup { group, .. }) => format!("group {group}"),
        Command::CancelOperation(CancelOperation { operation }) => format!("operation {operation}"),
        Command::TagSnapshot(TagSnapshot { snapshot, .. })
        | Command::WarmSnapshot(WarmSnapshot { snapshot, .. })
        | Command::ReplicateSnapshot(ReplicateSnapshot { snapshot, .. })
        | Command::DeleteSnapshot(DeleteSnapshot { snapshot }) => format!("snapshot {snapshot}"),

        Command::CreateVolume(command) => made(by, format!("volume {}", command.name)),
        Command::ResizeVolume(command) => format!("volume {}", command.volume),
        Command::DeleteVolume(command) => format!("volume {}", command.volume),

        Command::Share(Share {
            object,
            with,
            stop,
            is_writable,
        }) => {
            let what = called(object);
            let with = with.as_deref().unwrap_or("everyone");
            let shared = if *stop { "not shared" } else { "shared" };
            let access = if *is_writable { ", writable" } else { "" };
            format!("{what}, {shared} with {with}{access}")
        }
        Command::CreateLease(CreateLease { id, .. }) => made(by, format!("lease {id}")),
        Command::RenewLease(RenewLease { lease }) | Command::EndLease(EndLease { lease }) => {
            format!("lease {lease}")
        }
        Command::StartMap(StartMap { id, source, .. }) => {
            format!("map {id} of {}", forked(by, source))
        }
        Command::CancelMap(CancelMap { map }) | Command::DeleteMap(DeleteMap { map, .. }) => {
            format!("map {map}")
        }
        Command::SetLock(command) => format!("lease {}", command.lease),
        Command::TagTemplate(command) => format!(
            "snapshot {}, template {}",
            command.snapshot, command.template
        ),
        Command::DeleteTemplate(command) => made(by, format!("template {}", command.template)),
        Command::CreateBuild(command) => {
            format!("build {} of template {}", command.id, command.spec.template)
        }
        Command::AdvanceBuild(command) => format!("build {}", command.build),
        Command::ImportSnapshot(command) => format!("snapshot {}", command.name),
        Command::SetLife(SetLife { object, .. }) => called(object),
        Command::SetCheckpoints(command) => called(&command.object),
        Command::SaveBeforeUndo(command) => format!("VM {}", command.vm),
        Command::SetQuota(SetQuota { owner, .. }) | Command::DeleteQuota(DeleteQuota { owner }) => {
            format!("quota of {owner}")
        }
        Command::CreateToken(CreateToken { id, .. }) => format!("token {id}"),
        // `authority::finish` describes this command itself.
        Command::FinishAuthority(_) => String::new(),

        // These commands come from nodes, not from users.
        Command::Found(_)
        | Command::WithdrawJoin(_)
        | Command::ForgetNewcomers(_)
        | Command::MoveNode(_)
        | Command::SignWithNewAuthority(_)
        | Command::ReportTrust(_)
        | Command::ReportNode(_)
        | Command::RaiseVersion(_)
        | Command::EnableFeatures(_)
        | Command::Migrate(_)
        | Command::ReportImage(_)
        | Command::ReportPorts(_)
        | Command::ReportSize(_)
        | Command::ReportLayers(_)
        | Command::ReportDevices(_)
        | Command::ReportVms(_)
        | Command::ReportSteps(_)
        | Command::SnapshotReady(_)
        | Command::GroupCaptured(_)
        | Command::ReportGroup(_)
        | Command::Arrive(_)
        | Command::StayOnNode(_)
        | Command::ReportChildren(_)
        | Command::FailOperation(_)
        | Command::CloseParts(_)
        | Command::ClaimResume(_)
        | Command::ReassignResume(_)
        | Command::ClaimVms(_)
        | Command::ReassignVms(_)
        | Command::ReportHost(_)
        | Command::PlaceMap(_)
        | Command::TakeMap(_)
        | Command::ReportMap(_)
        | Command::EndMap(_)
        | Command::Expire(_)
        | Command::LostSnapshot(_)
        | Command::HoldSnapshot(_)
        | Command::PlaceCopies(_)
        | Command::TakeScheduled(_)
        | Command::BeginStep(_)
        | Command::RecordSteps(_)
        | Command::WakeNode(_)
        | Command::GuardVms(_)
        | Command::RestoreVms(_)
        | Command::SecureSnapshot(_)
        | Command::CreateVault(_)
        | Command::Evict(_)
        | Command::ThinCheckpoints(_)
        | Command::BeginUploads(_)
        | Command::FinishUploads(_)
        | Command::AbandonUploads(_)
        | Command::LoseUploads(_)
        | Command::ReleaseFiles(_)
        | Command::ReportDrainCopies(_)
        | Command::AdoptBackups(_)
        | Command::BeginBackup(_)
        | Command::FinishBackup(_)
        | Command::ExpireBackups(_)
        | Command::ReportBackups(_)
        | Command::VolumeCreated(_)
        | Command::ReportVolumeUsage(_)
        | Command::ReportVolumeFolder(_)
        | Command::MoveVolume(_)
        | Command::ReportDrainVolumes(_)
        | Command::Purged(_) => String::new(),
        Command::SetBucket(command) => format!("store {}", command.settings.location.url),
        Command::UnsetBucket(command) if command.force => "store, forced".to_owned(),
        Command::UnsetBucket(_) => "store".to_owned(),
        Command::SetSecondCopies(command) => format!("second copies, {:?}", command.scope),
    }
}

/// Adds the volumes that a request for new VMs names.
pub(crate) fn with_volumes(mut subject: String, requests: &VolumeRequests) -> String {
    for mount in requests
        .mounts
        .iter()
        .filter(|mount| !mount.volume.is_empty())
    {
        subject.push_str(", volume ");
        subject.push_str(&mount.volume);
    }
    subject
}

/// Describes a change of a policy. Leaves out the values of headers, into which a user may have written a secret.
fn policy_words(change: &PolicyChange) -> String {
    let scope = change.scope.iter().map(|scope| format!("egress {scope}"));
    let allow = change.allow.iter().map(|rule| format!("allow {rule}"));
    let deny = change.deny.iter().map(|rule| format!("deny {rule}"));
    let headers = change
        .headers
        .iter()
        .map(|rule| format!("inject {}", rule.hosts));
    scope
        .chain(allow)
        .chain(deny)
        .chain(headers)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Describes an object by the name in the request.
pub(crate) fn called(object: &ObjectName) -> String {
    match object {
        ObjectName::Image(name) => format!("image {name}"),
        ObjectName::Vm(name) => format!("VM {name}"),
        ObjectName::Snapshot(name) => format!("snapshot {name}"),
        ObjectName::Volume(name) => format!("volume {name}"),
    }
}

/// Describes the source of a fork.
pub(crate) fn forked(by: &Actor, source: &ForkSource) -> String {
    let source = match source {
        ForkSource::Vm(vm) => format!("VM {vm}"),
        ForkSource::Snapshot { snapshot, vm } => {
            format!("snapshot {}@{snapshot}", vm.as_deref().unwrap_or_default())
        }
    };
    made(by, source)
}

/// Adds the owner to `subject` if an administrator creates an object for somebody else.
pub(crate) fn made(by: &Actor, subject: String) -> String {
    if by.is_admin && by.owner != LOCAL_OWNER {
        format!("{subject}, owner {}", by.owner)
    } else {
        subject
    }
}
