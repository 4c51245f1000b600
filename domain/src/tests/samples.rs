//! Sample values for commands and reports.

use super::*;

/// Online nodes that have not reported their free resources.
pub(super) fn online(nodes: impl IntoIterator<Item = NodeId>) -> Vec<Candidate> {
    let candidate = |node| Candidate { node, room: None };
    nodes.into_iter().map(candidate).collect()
}

/// A report for a VM that has never ended.
pub(super) fn report(vm: VmId, boot: u64, phase: Phase) -> VmReport {
    VmReport {
        failure: None,
        vm,
        boot,
        phase,
        reason: String::new(),
        ending: None,
        restarts: 0,
        next_start: None,
    }
}

/// The result of a child.
pub(super) fn result(error: &str) -> ChildResult {
    ChildResult {
        running_us: 5,
        ready_us: 0,
        error: error.into(),
        lost_process: false,
        failed_steps: Vec::new(),
        cause: None,
    }
}

pub(super) fn capacity() -> Capacity {
    Capacity {
        cpus: 2,
        memory_bytes: 4096 * MIB,
        qemu_version: "10.0.2".into(),
        accelerators: vec![Accelerator::Tcg],
        processor: "a processor".into(),
        agent_version: "0.1.0".into(),
        newest_version: 1,
        nested: Default::default(),
        cpu_features: Default::default(),
        problems: Vec::new(),
        features: Default::default(),
    }
}

/// A node with room for a thousand forks.
pub(super) fn large() -> Capacity {
    Capacity {
        memory_bytes: 64 << 30,
        ..capacity()
    }
}

pub(super) fn content(operation: OperationId) -> Content {
    Content {
        base: operation.snapshot().0,
        stream: operation.snapshot().0,
        layers: vec![operation.snapshot().0],
        accelerator: Accelerator::Tcg,
        cpu_model: "max".into(),
        processor: "a processor".into(),
        cpu_features: Default::default(),
        qemu_version: "10.0.2".into(),
        machine: "microvm".into(),
        devices: vec!["disk".into()],
        agent: false,
        base_bytes: 256 * MIB,
        stream_bytes: 1_000,
        stream_checksum: 3_000,
        layer_bytes: 2_000,
        files: Default::default(),
        safety: Safety::Memory,
        report: CaptureReport {
            pause_us: 5_000,
            agent_pause_us: 5_500,
            ahead_us: 30_000,
            stop_us: 700,
            disk_us: 1_000,
            devices_us: 1_300,
            scan_us: 300,
            copy_us: 400,
            cont_us: 700,
            write_us: 9_000,
            rounds: 2,
            ahead_bytes: 90 * MIB,
            paused_bytes: MIB,
            new_base: true,
            live: true,
            note: String::new(),
        },
    }
}

/// A map's job with three items.
pub(super) fn map_job() -> MapJob {
    MapJob {
        source: "a".into(),
        count: 3,
        inputs: Vec::new(),
        argv: vec![b"true".to_vec()],
        env: Vec::new(),
        user: "root".into(),
        limit: None,
        retries: 3,
        parallel: 0,
        lease_ttl: 10_000,
        node: String::new(),
        spread: false,
        constraints: Constraints::default(),
        reduce: None,
        egress: None,
        volumes: Default::default(),
    }
}

/// Names an object that depends on another one.
pub(super) fn dependent((kind, name): (ObjectKind, &str)) -> Problem {
    let name = name.to_owned();
    Problem::Dependent { kind, name }
}
