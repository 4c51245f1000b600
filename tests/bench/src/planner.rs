//! Measures how long it takes to choose nodes for new VMs, in a state with 1,000 nodes and 100,000 VMs. The state is in
//! memory only, without hosts.

use std::time::Instant;

use domain::*;

use crate::figure::{Figure, median};

const NODES: u64 = 1_000;
/// VMs on each node: a booted VM and its forks.
const VMS_EACH: u32 = 100;
const ZONES: u64 = 10;
const MIB: u64 = 1 << 20;

pub fn run(quick: bool) -> anyhow::Result<()> {
    let rounds = if quick { 20 } else { 200 };
    let world = World::new()?;
    let cases = [
        ("spread", Placing::Spread, Vec::new()),
        (
            "spread, apart from a label",
            Placing::Spread,
            vec!["team=3"],
        ),
        ("near, where it overflows", Placing::Near, Vec::new()),
    ];
    for (what, placing, apart) in cases {
        let constraints = Constraints {
            node_labels: Labels::new(),
            apart_from: apart.into_iter().map(str::to_owned).collect(),
        };
        let (decided, applied) = world.fork(rounds, &placing, &constraints)?;
        Figure {
            what: &format!("Choose nodes for 1,000 forks: {what}"),
            value: median(&decided)? / 1e3,
            unit: "s",
            baseline: median(&applied)? / 1e3,
            beside: "adding them to the state",
        }
        .print()?;
    }
    Ok(())
}

/// The state, and values that its commands need.
struct World {
    state: State,
    candidates: Vec<Candidate>,
    next: u128,
}

impl World {
    fn new() -> anyhow::Result<Self> {
        let mut world = Self {
            state: State::new(),
            candidates: Vec::new(),
            next: 1 << 60,
        };
        world.change(
            Found {
                cluster: ClusterId(1),
                name: "n1".to_owned(),
                address: "h1:1".to_owned(),
                features: features::supported().clone(),
            }
            .into(),
        )?;
        for node in 1..=NODES {
            world.have_node(node)?;
        }
        world.import()?;
        for node in 1..=NODES {
            world.have_vms(node)?;
        }
        let vms = world.state.vms.len();
        anyhow::ensure!(vms as u64 == NODES * u64::from(VMS_EACH), "{vms} VMs");
        Ok(world)
    }

    fn id(&mut self) -> u128 {
        self.next += DERIVED_IDS;
        self.next
    }

    fn change(&mut self, command: Command) -> anyhow::Result<Response> {
        Ok(apply(&mut self.state, &proposal(command))?)
    }

    fn have_node(&mut self, node: NodeId) -> anyhow::Result<()> {
        if node > 1 {
            let id = self.id();
            let key_hash = [0; 32];
            self.change(
                CreateToken {
                    id: TokenId(id),
                    key_hash,
                    expires_at: 1_000,
                    authority: [1; 32],
                    is_ephemeral: false,
                }
                .into(),
            )?;
            self.change(
                Join {
                    key_hash,
                    name: format!("n{node}"),
                    address: format!("h{node}:1"),
                    newest_version: version::NEWEST,
                    start_by: 1_000,
                    features: features::supported().clone(),
                }
                .into(),
            )?;
        }
        self.change(
            ReportNode {
                node,
                address: format!("h{node}:1"),
                capacity: Capacity {
                    cpus: 64,
                    // The nodes have different amounts of memory.
                    memory_bytes: (128 + 64 * (node % 3)) << 30,
                    qemu_version: "10.0.2".to_owned(),
                    accelerators: vec![Accelerator::Kvm, Accelerator::Tcg],
                    processor: "a processor, stepping 4, features 01234567".to_owned(),
                    agent_version: "0.1.0".to_owned(),
                    newest_version: version::NEWEST,
                    nested: Default::default(),
                    cpu_features: Default::default(),
                    problems: Vec::new(),
                    features: features::supported().clone(),
                },
            }
            .into(),
        )?;
        self.change(
            LabelNode {
                node: node.to_string(),
                set: Labels::from([(ZONE.to_owned(), format!("z{}", node % ZONES))]),
                remove: Vec::new(),
            }
            .into(),
        )?;
        // There is not enough room on one node for all forks of a request, so some have to go to other nodes.
        let memory_mib = 2_000 + (node as u32 * 37) % 9_000;
        self.candidates.push(Candidate {
            node,
            room: Some(Room {
                memory_mib,
                disk_mib: 500_000,
            }),
        });
        Ok(())
    }

    fn import(&mut self) -> anyhow::Result<()> {
        let id = self.id();
        let blob = |byte| Blob {
            sha256: [byte; 32],
            size_bytes: 64 * MIB,
        };
        self.change(
            ImportImage {
                id: ImageId(id),
                name: "image".to_owned(),
                kernel: Some(blob(1)),
                initrd: None,
                disk: Some(DiskBlob {
                    blob: blob(2),
                    virtual_bytes: 1 << 30,
                    lower: Vec::new(),
                }),
                cmdline: String::new(),
                ready_line: None,
                boot_timeout_ms: 60_000,
                guest_agent: GuestAgent::default(),
                firmware: None,
                node: 1,
                is_layer: false,
                hardware: Default::default(),
            }
            .into(),
        )?;
        Ok(())
    }

    /// Adds one booted VM and its forks to a node.
    fn have_vms(&mut self, node: NodeId) -> anyhow::Result<()> {
        let (vm, operation) = (VmId(self.id()), OperationId(self.id()));
        let name = format!("vm-of-{node}");
        self.change(
            CreateVm {
                node: Some(node.to_string()),
                candidates: self.candidates.clone(),
                labels: Labels::from([("team".to_owned(), (node % 7).to_string())]),
                spec: VmSpec {
                    memory_bytes: 256 * MIB,
                    restart: RestartPolicy::Never,
                    ..VmSpec::default()
                },
                ..CreateVm::new(vm, &name.clone(), "image")
            }
            .into(),
        )?;
        self.change(
            ReportVms {
                node,
                reports: vec![VmReport {
                    failure: None,
                    vm,
                    boot: 1,
                    phase: Phase::Running,
                    reason: String::new(),
                    ending: None,
                    restarts: 0,
                    next_start: None,
                }],
            }
            .into(),
        )?;
        let count = VMS_EACH - 1;
        let placing = (Placing::WithSource, Constraints::default());
        self.change(self.fork_command(operation, &name, count, &placing.0, &placing.1))?;
        self.change(
            SnapshotReady {
                operation,
                content: crate::fake_host::content(operation),
            }
            .into(),
        )?;
        let result = ChildResult {
            running_us: 60_000,
            ready_us: 90_000,
            error: String::new(),
            lost_process: false,
            failed_steps: Vec::new(),
            cause: None,
        };
        self.change(
            ReportChildren {
                operation,
                results: (0..count).map(|index| (index, result.clone())).collect(),
            }
            .into(),
        )?;
        Ok(())
    }

    fn fork_command(
        &self,
        operation: OperationId,
        vm: &str,
        count: u32,
        placing: &Placing,
        constraints: &Constraints,
    ) -> Command {
        Fork {
            operation,
            source: ForkSource::Vm(vm.to_owned()),
            count,
            name: None,
            mode: CaptureMode::Auto,
            paused: false,
            labels: Labels::new(),
            settings: Labels::new(),
            by_guest: false,
            resizes_template: false,
            boots_disk: false,
            has_secrets: false,
            secrets: Default::default(),
            placing: placing.clone(),
            constraints: constraints.clone(),
            candidates: self.candidates.clone(),
            life: Life::Unbounded,
            expires_at: 60_000,
            attach: Default::default(),
            serving: Default::default(),
            egress: None,
            size: Default::default(),
            disk_bytes: 0,
            rates: Default::default(),
            checkpoints: None,
        }
        .into()
    }

    /// Measures the time to choose nodes for 1,000 forks, and the time to apply the fork to a copy of the state. Forks
    /// a different VM in each round.
    fn fork(
        &self,
        rounds: u64,
        placing: &Placing,
        constraints: &Constraints,
    ) -> anyhow::Result<(Vec<f64>, Vec<f64>)> {
        let (mut decided, mut applied) = (Vec::new(), Vec::new());
        let (by, labels) = (Actor::cluster(), Labels::new());
        for round in 1..=rounds {
            let vm = format!("vm-of-{}", round * NODES / rounds);
            let wanted = PlacementRequest {
                by: &by,
                owner: &by.owner,
                labels: &labels,
                constraints,
                candidates: &self.candidates,
                count: MAX_CHILDREN,
            };
            let begun = Instant::now();
            let nodes = places_of_fork(
                &self.state,
                &ForkSource::Vm(vm.clone()),
                Default::default(),
                placing,
                &wanted,
            )?;
            decided.push(millis(begun));
            let operation = OperationId(u128::from(round) << 64);
            let command = self.fork_command(operation, &vm, MAX_CHILDREN, placing, constraints);
            let command = proposal(command);
            let begun = Instant::now();
            let mut state = self.state.clone();
            let outcome = apply(&mut state, &command);
            applied.push(millis(begun));
            outcome?;
            let node = |index| Some(state.vms.get(&operation.child(index))?.node);
            let all: Option<Vec<NodeId>> = (0..MAX_CHILDREN).map(node).collect();
            anyhow::ensure!(all == Some(nodes), "the forks are not on the chosen nodes");
        }
        Ok((decided, applied))
    }
}

fn proposal(command: Command) -> Proposal {
    Proposal {
        request: None,
        by: Actor::cluster(),
        now: 1,
        command,
    }
}

fn millis(begun: Instant) -> f64 {
    begun.elapsed().as_secs_f64() * 1e3
}
