//! Images and VMs.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    ids::{Id, Labels, Millis, NodeId},
    owners::{Captured, Life, Ownership},
};
use crate::{
    state as m,
    stored::mirror::{Mirror, mirrors},
};

mirrors! {
    struct Image {
        id: Id,
        name: String,
        ownership: Ownership,
        kernel: Option<Blob>,
        initrd: Option<Blob>,
        disk: Option<DiskBlob>,
        cmdline: String,
        ready_line: Option<String>,
        boot_timeout_ms: u64,
        guest_agent: GuestAgent,
        nodes: BTreeSet<NodeId>,
        created_at: Millis,
    }
    enum GuestAgent { ForkyPig, Qemu, None }
    struct Blob { sha256: [u8; 32], size_bytes: u64 }
    struct DiskBlob { blob: Blob, virtual_bytes: u64 }
    enum Accelerator { Auto, Kvm, Tcg }
    enum Machine { Microvm, Q35 }
    struct Limits { cpu_percent: Option<u32>, memory_bytes: Option<u64>, pids: Option<u32> }
    struct VmSpec {
        image: Id,
        cpus: u32,
        memory_bytes: u64,
        disk_bytes: u64,
        machine: Machine,
        accelerator: Accelerator,
        cpu_model: Option<String>,
        cmdline: String,
        limits: Limits,
        restart: RestartPolicy,
        network: Network,
        publish: Vec<u16>,
        self_fork: u32,
        unready: Unready;
        without attachments
    }
    enum Network { None, User { egress: bool } }
    enum Unready { Run, Hold }
    enum RestartPolicy { Never, OnFailure, Always }
    struct Constraints { node_labels: Labels, apart_from: Vec<String> }
    enum Source { Image, Snapshot(id: Id) }
    enum Power { Running, Paused, Stopped { force: bool }, Suspended }
    enum Phase { Pending, Running, Paused, Stopped, Failed, Suspended, Restarting }
    enum EndCause {
        Stopped,
        Poweroff,
        Reboot,
        Panic,
        Crash,
        OutOfMemory,
        BootFailed,
        StartFailed,
        HostLost,
        Unseen,
        Exited,
    }
    struct Ending { cause: EndCause, detail: String, at: Millis, exit_code: Option<i32> }
    struct Vm {
        id: Id,
        name: String,
        ownership: Ownership,
        node: NodeId,
        spec: VmSpec,
        source: Source,
        parent: Option<Captured>,
        labels: Labels,
        power: Power,
        is_going_back: bool,
        generation: u64,
        boot: u64,
        phase: Phase,
        reason: String,
        reported_boot: u64,
        ending: Option<Ending>,
        restarts: u32,
        next_start: Option<Millis>,
        operation: Option<Id>,
        created_at: Millis,
        settings: Labels,
        place: Option<Place>,
        family: Option<Id>,
        by_guest: bool,
        has_secrets: bool,
        failed_steps: Vec<String>,
        lineage: Id,
        life: Life,
        own_bytes: u64,
        disk: Option<Vec<Id>>,
        schedule: Option<Schedule>,
        next_snapshot: Millis,
        rests_from: Option<Power>,
        ha: Ha,
        restored: Option<Restored>,
        group: Option<InGroup>,
    }
    enum Ha { Off, Arming, Restore }
    struct Restored { from: NodeId, snapshot: Id, captured_at: Millis, heard_at: Millis, at: Millis }
    struct InGroup { id: Id, name: String, number: u32 }
    struct Schedule { every: Millis, keep: u32, replicas: u32 }
    struct Place { index: u32, count: u32 }
}
