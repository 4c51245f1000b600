//! A small test cluster: a state with helpers that send commands and find objects.

use super::*;

/// A state whose invariants are checked after every command.
pub(super) struct World {
    pub(super) state: State,
    /// The user who sends the commands.
    pub(super) by: Actor,
    pub(super) now: Millis,
    /// The last id that was given out.
    pub(super) last_id: u128,
}

impl World {
    /// Creates a cluster with the nodes `n1` and `n2` and the image `tiny`.
    pub(super) fn new() -> Self {
        let mut world = Self {
            state: State::new(),
            by: Actor::cluster(),
            now: 1_000,
            last_id: 1 << 40,
        };
        world.ok(Found {
            cluster: ClusterId(1),
            name: "n1".into(),
            address: "h1:7000".into(),
            features: Default::default(),
        });
        world.join("n2");
        for node in [1, 2] {
            let address = format!("h{node}:7000");
            world.ok(ReportNode {
                node,
                address,
                capacity: capacity(),
            });
        }
        let image = world.image("tiny");
        world.ok(image);
        world
    }

    /// Like [`Self::new`], with all features. Ann sends the commands, and everyone may use the image.
    pub(super) fn upgraded() -> Self {
        let mut world = Self::new();
        world.state.version = version::THIRD;
        world.state.features = features::supported().clone();

        world.ok(Share {
            object: ObjectName::Image("tiny".into()),
            with: None,
            stop: false,
            is_writable: false,
        });
        world.by = Actor::user("ann");
        world
    }

    /// Creates a VM and reports it as running.
    pub(super) fn run(&mut self, command: CreateVm) -> VmId {
        let id = command.id;
        self.ok(command);
        self.report(id, Phase::Running);
        id
    }

    /// Takes a snapshot of a VM, and shares it with everyone.
    pub(super) fn publish_snapshot(&mut self, vm: &str, name: &str) {
        let operation = self.capture(vm, Some(name));
        self.ready(operation);
        self.ok(Share {
            object: ObjectName::Snapshot(name.into()),
            with: None,
            stop: false,
            is_writable: false,
        });
    }

    /// The command for one fork of a snapshot.
    pub(super) fn snapshot_fork(&mut self, snapshot: &str, name: &str) -> Fork {
        let source = ForkSource::Snapshot {
            snapshot: snapshot.into(),
            vm: None,
        };
        self.fork_command(source, 1, Some(name))
    }

    /// Carries out a fork of a snapshot with one child, or a reset.
    pub(super) fn carry_out(&mut self, command: impl Into<Command>) {
        let operation = self.begun(command);
        self.children(operation, &[(0, "")]);
    }

    /// Expects a refusal whose text contains `words`.
    #[track_caller]
    pub(super) fn refused_with(&mut self, command: impl Into<Command>, words: &str) {
        let text = self.refused(command).to_string();
        assert!(text.contains(words), "no {words:?} in: {text}");
    }

    /// Returns a new id for any kind of object, with room for derived ids.
    pub(super) fn id(&mut self) -> u128 {
        self.last_id += DERIVED_IDS;
        self.last_id
    }

    /// Adds a node.
    pub(super) fn join(&mut self, name: &str) -> NodeId {
        let key_hash = [self.id() as u8; 32];
        let id = TokenId(self.id());
        self.ok(CreateToken {
            id,
            key_hash,
            expires_at: self.now + 1_000,
            authority: [1; 32],
            is_ephemeral: false,
        });
        match self.ok(Join {
            key_hash,
            name: name.into(),
            address: format!("{name}:7000"),
            newest_version: self.state.version,
            start_by: self.now + 1_000,
            features: self.state.features.clone(),
        }) {
            Response::Node(node) => node,
            other => panic!("{other:?}"),
        }
    }

    /// The command that imports an image.
    pub(super) fn image(&mut self, name: &str) -> ImportImage {
        ImportImage {
            id: ImageId(self.id()),
            name: name.into(),
            kernel: Some(Blob {
                sha256: [1; 32],
                size_bytes: 10,
            }),
            initrd: None,
            disk: Some(DiskBlob {
                blob: Blob {
                    sha256: [2; 32],
                    size_bytes: 20,
                },
                virtual_bytes: 64 * MIB,
                lower: Vec::new(),
            }),
            cmdline: "console=ttyS0".into(),
            ready_line: Some("ready".into()),
            boot_timeout_ms: 30_000,
            guest_agent: GuestAgent::default(),
            firmware: None,
            node: 1,
            is_layer: false,
            hardware: Default::default(),
        }
    }

    /// The command that creates a VM. Tests may change it.
    pub(super) fn vm(&mut self, name: &str) -> CreateVm {
        CreateVm {
            candidates: online([1, 2]),
            spec: VmSpec {
                memory_bytes: 256 * MIB,
                ..VmSpec::default()
            },
            ..CreateVm::new(VmId(self.id()), name, "tiny")
        }
    }

    pub(super) fn report_capacity(&mut self, node: NodeId, capacity: Capacity) {
        self.ok(ReportNode {
            node,
            address: format!("h{node}:7000"),
            capacity,
        });
    }

    /// Creates a running VM.
    pub(super) fn running(&mut self, name: &str) -> VmId {
        let command = self.vm(name);
        self.run(command)
    }

    pub(super) fn find(&self, name: &str) -> Arc<Vm> {
        Arc::clone(names::vm(&self.state, &self.by, name).unwrap())
    }

    /// Reports a phase for a VM's current boot.
    pub(super) fn report(&mut self, id: VmId, phase: Phase) {
        let boot = self.state.vms[&id].boot;
        self.report_all(report(id, boot, phase));
    }

    pub(super) fn report_all(&mut self, report: VmReport) {
        let vm = Arc::clone(&self.state.vms[&report.vm]);
        self.ok(ReportVms {
            node: vm.node,
            reports: vec![report],
        });
    }

    pub(super) fn power(&mut self, vm: &str, action: PowerAction) -> Outcome {
        self.apply(SetPower {
            vm: vm.into(),
            action,
        })
    }

    /// The command that forks a VM or a snapshot.
    pub(super) fn fork_command(
        &mut self,
        source: ForkSource,
        count: u32,
        name: Option<&str>,
    ) -> Fork {
        Fork {
            operation: OperationId(self.id()),
            source,
            count,
            name: name.map(Into::into),
            mode: CaptureMode::Auto,
            paused: false,
            labels: Labels::new(),
            settings: Labels::new(),
            by_guest: false,
            boots_disk: false,
            has_secrets: false,
            secrets: Default::default(),
            placing: Placing::WithSource,
            life: Life::Unbounded,
            constraints: Constraints::default(),
            candidates: online(self.state.nodes.keys().copied()),
            expires_at: self.now + 60_000,
            attach: Default::default(),
            serving: Default::default(),
            egress: None,
            size: Default::default(),
            disk_bytes: 0,
            rates: Default::default(),
            resizes_template: false,
            checkpoints: None,
        }
    }

    /// Starts a fork of a VM.
    pub(super) fn fork(&mut self, vm: &str, count: u32, name: Option<&str>) -> OperationId {
        let command = self.fork_command(ForkSource::Vm(vm.into()), count, name);
        self.begun(command)
    }

    /// Starts a capture of a VM.
    pub(super) fn capture(&mut self, vm: &str, name: Option<&str>) -> OperationId {
        let command = self.capture_command(vm, name);
        self.begun(command)
    }

    /// The command that captures a VM.
    pub(super) fn capture_command(&mut self, vm: &str, name: Option<&str>) -> CreateSnapshot {
        CreateSnapshot {
            note: Default::default(),
            operation: OperationId(self.id()),
            vm: vm.into(),
            name: name.map(Into::into),
            mode: CaptureMode::Auto,
            life: Life::Unbounded,
            replicas: 0,
            candidates: Vec::new(),
            expires_at: self.now + 60_000,
        }
    }

    /// Sends a command that starts an operation.
    pub(super) fn begun(&mut self, command: impl Into<Command>) -> OperationId {
        match self.ok(command) {
            Response::Operation(operation) => operation,
            other => panic!("{other:?}"),
        }
    }

    /// Drains a node regardless of the quorum.
    pub(super) fn drain(&mut self, node: &str) {
        self.ok(DrainNode {
            node: node.into(),
            voters: vec![1, 2, 3],
            silent: Vec::new(),
            force: true,
            rest: false,
            deadline: None,
        });
    }

    pub(super) fn begin_suspension(&mut self, vm: &str) -> OperationId {
        let suspension = SuspendVm {
            operation: OperationId(self.id()),
            vm: vm.into(),
            mode: CaptureMode::Auto,
            expires_at: self.now + 60_000,
            boots_on_resume: false,
            is_rescue: false,
        };
        self.begun(suspension)
    }

    /// Completes a capture.
    pub(super) fn ready(&mut self, operation: OperationId) {
        self.ok(SnapshotReady {
            operation,
            content: content(operation),
        });
    }

    /// Reports the results of children.
    pub(super) fn children(&mut self, operation: OperationId, results: &[(u32, &str)]) {
        let result = |(index, error): &(u32, &str)| (*index, result(error));
        self.ok(ReportChildren {
            operation,
            results: results.iter().map(result).collect(),
        });
    }

    /// Deletes a VM even if it is running.
    pub(super) fn delete(&mut self, vm: &str) {
        self.ok(DeleteVm {
            vm: vm.into(),
            force: true,
        });
    }

    /// Applies a command. Checks that a refusal changes nothing and that the invariants hold.
    pub(super) fn apply(&mut self, command: impl Into<Command>) -> Outcome {
        let before = self.state.clone();
        let proposal = Proposal {
            request: None,
            by: self.by.clone(),
            now: self.now,
            command: command.into(),
        };
        let outcome = apply(&mut self.state, &proposal);
        if outcome.is_err() {
            assert_eq!(
                self.state, before,
                "refused, but the state changed: {proposal:?}"
            );
        }
        check(&self.state).unwrap_or_else(|violation| panic!("{violation} after {proposal:?}"));
        outcome
    }

    /// Sends a command that must succeed.
    pub(super) fn ok(&mut self, command: impl Into<Command>) -> Response {
        self.apply(command).unwrap()
    }

    /// Sends a command that must be refused.
    pub(super) fn refused(&mut self, command: impl Into<Command>) -> Rejection {
        self.apply(command).unwrap_err()
    }

    /// Expects a refusal because of an invalid field. Returns the field.
    pub(super) fn invalid(&mut self, command: impl Into<Command>) -> String {
        match self.refused(command) {
            Rejection::InvalidField { field, .. } => field,
            other => panic!("{other}"),
        }
    }

    /// Expects a refusal because of an object's state. Returns the reason.
    pub(super) fn wrong_state(&mut self, command: impl Into<Command>) -> String {
        match self.refused(command) {
            Rejection::WrongState { problem, .. } => problem.to_string(),
            other => panic!("{other}"),
        }
    }

    /// Names of deleted objects whose files still exist.
    pub(super) fn buried(&self) -> Vec<&str> {
        self.state
            .tombstones
            .values()
            .map(|tombstone| tombstone.name.as_str())
            .collect()
    }
}
