//! Proposals and their commands.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    ids::{Id, Labels, Millis, NodeId, ObjectId},
    map::{MapAsker, MapJob, MapResult},
    membership::{AuthorityCertificate, Capacity, NodeTrust, Role},
    owners::{Life, Quota},
    snapshot::{CaptureMode, Checksums, ChildResult, Content},
    vm::{
        Accelerator, Blob, Constraints, DiskBlob, Ending, GuestAgent, Limits, Machine, Network,
        Phase, RestartPolicy, Schedule, Unready,
    },
};
use crate::{
    state as m,
    stored::{
        attachments::{HostDevice, LayersReport, MountRequest},
        gateway::GatewayCommand,
        mirror::{Mirror, mirrors},
    },
};

mirrors! {
    struct Proposal { request: Option<RequestKey>, by: Actor, now: Millis, command: Command }
    struct Actor { owner: String, is_admin: bool }
    struct RequestKey { id: String, body: [u8; 32] }
    enum Command {
        Found { cluster: Id, name: String, address: String },
        CreateToken { id: Id, key_hash: [u8; 32], expires_at: Millis, authority: [u8; 32] },
        RevokeToken { id: String },
        IssueCertificate {
            id: Id,
            name: String,
            owner: String,
            role: Role,
            expires_at: Millis,
            authority: [u8; 32],
            replace: bool,
        },
        RevokeCertificate { certificate: String },
        ReplaceAuthority {
            old: AuthorityCertificate,
            new: AuthorityCertificate,
            cross: Vec<u8>,
            is_compromised: bool,
        },
        SignWithNewAuthority { number: u64, absent: Vec<NodeId> },
        FinishAuthority { force: bool },
        ReportTrust { node: NodeId, trust: NodeTrust },
        Join { key_hash: [u8; 32], name: String, address: String, newest_version: u32, start_by: Millis },
        WithdrawJoin { key_hash: [u8; 32] },
        ForgetNewcomers,
        ReportNode { node: NodeId, address: String, capacity: Capacity },
        RaiseVersion { to: u32 },
        MoveNode { node: NodeId, address: String },
        DeleteNode { node: String, force: bool },
        LabelNode { node: String, set: Labels, remove: Vec<String> },
        CordonNode { node: String, schedulable: bool },
        DrainNode { node: String, voters: Vec<NodeId>, silent: Vec<NodeId>, force: bool, rest: bool },
        WakeNode { node: NodeId },
        StayOnNode { node: NodeId, vm: Id, reason: String },
        ImportImage {
            id: Id,
            name: String,
            kernel: Option<Blob>,
            initrd: Option<Blob>,
            disk: Option<DiskBlob>,
            cmdline: String,
            ready_line: Option<String>,
            boot_timeout_ms: u64,
            guest_agent: GuestAgent,
            node: NodeId;
            without firmware, is_layer
        },
        ReportImage { image: Id, node: NodeId },
        DeleteImage { image: String },
        CreateVm {
            id: Id,
            name: String,
            image: String,
            node: Option<String>,
            constraints: Constraints,
            candidates: Vec<Candidate>,
            cpus: u32,
            memory_bytes: u64,
            disk_bytes: u64,
            machine: Machine,
            accelerator: Accelerator,
            cpu_model: Option<String>,
            cmdline: String,
            limits: Limits,
            restart: RestartPolicy,
            labels: Labels,
            network: Network,
            publish: Vec<u16>,
            self_fork: u32,
            unready: Unready,
            life: Life,
            schedule: Option<Schedule>,
            ha: bool,
            group: Option<String>;
            without node_ports, first_boot, attach
        },
        SetPower { vm: String, action: PowerAction },
        DeleteVm { vm: String, force: bool },
        ReportVms { node: NodeId, reports: Vec<VmReport> },
        ReportSteps { vm: Id, boot: u64, failed: Vec<String> },
        CreateSnapshot { operation: Id, vm: String, name: Option<String>, mode: CaptureMode, life: Life, replicas: u32, candidates: Vec<Candidate>, expires_at: Millis },
        ResetVm {
            operation: Id,
            vm: String,
            to: Option<(String, Option<String>)>,
            paused: bool,
            expires_at: Millis,
        },
        SuspendVm { operation: Id, vm: String, mode: CaptureMode, expires_at: Millis },
        MoveVm { operation: Id, vm: String, node: Option<String>, candidates: Vec<Candidate>, expires_at: Millis },
        Arrive { operation: Id, node: NodeId, content: Option<Content>, disk: Option<Vec<Id>> },
        Fork {
            operation: Id,
            source: ForkSource,
            count: u32,
            name: Option<String>,
            mode: CaptureMode,
            paused: bool,
            labels: Labels,
            settings: Labels,
            by_guest: bool,
            has_secrets: bool,
            placing: Placing,
            life: Life,
            constraints: Constraints,
            candidates: Vec<Candidate>,
            expires_at: Millis;
            without attach
        },
        ForkGroup { operation: Id, group: String, count: u32, name: Option<String>, mode: CaptureMode, life: Life, candidates: Vec<Candidate>, expires_at: Millis },
        GroupCaptured { captured: Vec<(Id, Content)> },
        ReportGroup { results: Vec<(Id, Vec<(u32, ChildResult)>)> },
        DeleteGroup { group: String, force: bool },
        SnapshotReady { operation: Id, content: Content },
        ReportChildren { operation: Id, results: Vec<(u32, ChildResult)> },
        FailOperation { operation: Id, reason: String, cancelled: bool },
        CloseParts { node: NodeId, reason: String },
        CancelOperation { operation: String },
        TagSnapshot { snapshot: String, name: String },
        WarmSnapshot { snapshot: String, vm: Option<String>, count: u32 },
        ReplicateSnapshot { snapshot: String, vm: Option<String>, replicas: u32, candidates: Vec<Candidate> },
        ProtectVm { vm: String, snapshots: Option<ScheduleChange>, ha: Option<bool>, candidates: Vec<Candidate> },
        GuardVms { node: NodeId, vms: Vec<Id> },
        RestoreVms { node: NodeId, silent_for: Millis, candidates: Vec<Candidate> },
        TakeScheduled { operation: Id, vm: Id, node: NodeId, candidates: Vec<Candidate>, expires_at: Millis },
        PlaceCopies { candidates: Vec<Candidate>, lost: Vec<NodeId> },
        DeleteSnapshot { snapshot: String },
        LostSnapshot { snapshot: Id, node: NodeId, reason: String },
        HoldSnapshot { snapshot: Id, node: NodeId },
        SecureSnapshot { snapshot: Id, node: NodeId, checksums: Checksums },
        CreateLease { id: Id, ttl: Millis },
        RenewLease { lease: String },
        EndLease { lease: String },
        SetLife { object: ObjectName, life: Life },
        Expire,
        StartMap {
            id: Id,
            name: Option<String>,
            asker: Option<MapAsker>,
            source: ForkSource,
            job: MapJob,
            operation: Id,
            node: NodeId,
            candidates: Vec<Candidate>,
            kept_for: Millis,
            expires_at: Millis,
        },
        PlaceMap { map: Id, epoch: u64, candidates: Vec<Candidate> },
        TakeMap { map: Id, node: NodeId, epoch: u64, lease: Id },
        ReportMap { map: Id, epoch: u64, results: Vec<MapResult>, note: String },
        EndMap { map: Id, epoch: u64, failure: Option<String>, reduced: Option<MapResult> },
        CancelMap { map: String },
        DeleteMap { map: String, force: bool },
        SetQuota { owner: String, quota: Quota },
        DeleteQuota { owner: String },
        Share { object: ObjectName, with: Option<String>, stop: bool },
        Purged { node: NodeId, objects: Vec<ObjectId> },
        // The following variants are written only when the cluster uses version 2 or later.
        ReportPorts { vm: Id, ports: BTreeMap<u16, u16> },
        SetBootTimeout { image: String, boot_timeout_ms: u64 },
        ResizeVm { vm: String, disk_bytes: u64 },
        SetLayers { vm: String, to: Vec<MountRequest> },
        ReportLayers { report: LayersReport },
        ReportDevices { node: NodeId, all: Vec<HostDevice> },
        ReleaseDevice { node: String, address: String, name: String },
        ReclaimDevice { node: String, address: String },
        Gateway(command: GatewayCommand),
    }
    enum ObjectName { Image(name: String), Vm(name: String), Snapshot(name: String) }
    enum ScheduleChange { Stop, Follow(schedule: Schedule) }
    enum PowerAction { Start, Stop, ForceStop, Pause, Resume, Restart }
    enum ForkSource { Vm(vm: String), Snapshot { snapshot: String, vm: Option<String> } }
    enum Placing { WithSource, On(node: String), Near, Spread }
    struct Candidate { node: NodeId, room: Option<Room> }
    struct Room { memory_mib: u32, disk_mib: u32 }
    struct VmReport {
        vm: Id,
        boot: u64,
        phase: Phase,
        reason: String,
        ending: Option<Ending>,
        restarts: u32,
        next_start: Option<Millis>,
    }
}
