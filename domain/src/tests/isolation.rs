//! Tests for the limits on nested virtualization and emulation.

use super::*;

const EMULATES: &str = "n2 has no KVM, and emulation is no security boundary";
const INHERITS: &str = "may have nested virtualization or a PMU, which owner ann must not have";

fn with_kvm() -> Capacity {
    Capacity {
        accelerators: vec![Accelerator::Kvm, Accelerator::Tcg],
        ..capacity()
    }
}

impl World {
    /// An upgraded cluster in which `n1` has KVM and `n2` emulates.
    fn mixed() -> Self {
        let mut world = Self::upgraded();
        world.report_capacity(1, with_kvm());
        world
    }

    /// Like [`Self::mixed`], with the defaults of a new cluster.
    fn mixed_and_new() -> Self {
        let mut world = Self::mixed();
        world.limit(EVERYONE, Allowance::OnRequest);
        world
    }

    /// Sets both parts of an owner's limit.
    fn limit(&mut self, owner: &str, allowance: Allowance) {
        self.ok(SetIsolationLimit {
            owner: owner.into(),
            limit: IsolationLimit {
                nested: Some(allowance),
                emulation: Some(allowance),
            },
        });
    }

    fn vm_on(&mut self, name: &str, node: &str) -> CreateVm {
        CreateVm {
            node: Some(node.into()),
            ..self.vm(name)
        }
    }

    fn run_on(&mut self, name: &str, node: &str) -> VmId {
        let command = self.vm_on(name, node);
        self.run(command)
    }

    /// A request for a VM while only `n2` is online.
    fn vm_without_n1(&mut self, name: &str) -> CreateVm {
        CreateVm {
            candidates: online([2]),
            ..self.vm(name)
        }
    }

    /// Takes a snapshot of a VM that runs under KVM.
    fn kvm_snapshot(&mut self, vm: &str, name: &str) -> SnapshotId {
        let operation = self.capture(vm, Some(name));
        let content = Content {
            accelerator: Accelerator::Kvm,
            ..content(operation)
        };
        self.ok(SnapshotReady { operation, content });
        operation.snapshot()
    }

    fn nested_of(&mut self, command: CreateVm) -> Nested {
        let id = self.run(command);
        self.state.vms[&id].spec.nested
    }
}

#[test]
fn an_upgraded_cluster_keeps_its_behaviour_until_it_gets_a_limit() {
    let mut world = World::mixed();
    let old = world.vm_without_n1("old");
    assert_eq!(world.nested_of(old), Nested::Unstated);
    assert!(world.state.is_emulated(&world.find("old")));

    world.limit(EVERYONE, Allowance::OnRequest);
    let refused = world.vm_without_n1("new");
    world.refused_with(refused, EMULATES);
    world.running("new");
    assert_eq!(world.find("new").spec.nested, Nested::Off);

    world.power("old", PowerAction::Restart).unwrap();
    assert_eq!(world.find("old").spec.nested, Nested::Unstated);
}

#[test]
fn an_owners_limit_overrides_the_default_part_by_part() {
    let mut world = World::mixed();
    world.limit(EVERYONE, Allowance::Never);
    let set = |owner: &str, nested| SetIsolationLimit {
        owner: owner.into(),
        limit: IsolationLimit {
            nested,
            emulation: None,
        },
    };

    world.ok(set("ann", Some(Allowance::Always)));
    assert_eq!(world.state.nested_allowance("ann"), Allowance::Always);
    assert_eq!(world.state.emulation_allowance("ann"), Allowance::Never);
    assert_eq!(
        world.state.nested_allowance(LOCAL_OWNER),
        Allowance::OnRequest
    );

    world.ok(set("ann", None));
    assert_eq!(world.state.nested_allowance("ann"), Allowance::Never);
    world.refused_with(set(EVERYONE, None), "cannot be removed");
    assert_eq!(world.invalid(set("No Name", None)), "owner");
}

#[test]
fn a_request_or_a_node_gives_nested_virtualization_unless_it_is_forbidden() {
    let mut world = World::mixed_and_new();
    let mut asked = world.vm("asked");
    asked.spec.nested = Nested::On;
    let mut portable = asked.clone();
    portable.spec.cpu_model = Some(compatible::PORTABLE_CPU.into());
    world.refused_with(portable, "portable CPU model");
    assert_eq!(world.nested_of(asked), Nested::On);

    let nested = NestedOffer::Always;
    world.report_capacity(
        1,
        Capacity {
            nested,
            ..with_kvm()
        },
    );
    let offered = world.vm("offered");
    assert_eq!(world.nested_of(offered), Nested::On);

    world.limit("ann", Allowance::Never);
    let mut plain = world.vm("plain");
    plain.spec.cpu_model = Some("host,+vmx".into());
    let mut forbidden = plain.clone();
    forbidden.spec.nested = Nested::On;
    world.refused_with(forbidden, "is forbidden for owner ann");
    assert_eq!(world.nested_of(plain), Nested::Off);
}

#[test]
fn a_nested_vm_avoids_a_host_that_has_turned_it_off() {
    let mut world = World::mixed_and_new();
    let nested = NestedOffer::Unavailable;
    world.report_capacity(
        1,
        Capacity {
            nested,
            ..with_kvm()
        },
    );
    let mut asked = world.vm("asked");
    asked.spec.nested = Nested::On;
    world.refused_with(asked.clone(), "n1 has nested virtualization turned off");

    world.report_capacity(2, with_kvm());
    world.ok(asked);
    assert_eq!(world.find("asked").node, 2);
}

#[test]
fn a_forbidden_processor_is_not_inherited() {
    let mut world = World::mixed();
    let mut member = world.vm_on("old", "n1");
    member.group = Some("app".into());
    world.run(member);
    world.kvm_snapshot("old", "s");

    world.limit(EVERYONE, Allowance::OnRequest);
    let kept = world.snapshot_fork("s", "kept");
    world.carry_out(kept);
    assert!(world.find("kept").spec.may_nest());

    world.limit(EVERYONE, Allowance::Never);
    world.running("plain");
    let of_snapshot = world.snapshot_fork("s", "child");
    world.refused_with(of_snapshot.clone(), INHERITS);
    let of_vm = world.fork_command(ForkSource::Vm("kept".into()), 1, None);
    world.refused_with(of_vm, INHERITS);
    let of_group = world.group_fork("app", 1, None);
    world.refused_with(of_group, INHERITS);
    let reset = world.reset_command("plain", Some("s"));
    world.refused_with(reset, INHERITS);

    world.carry_out(Fork {
        boots_disk: true,
        ..of_snapshot
    });
    assert_eq!(world.find("child").spec.nested, Nested::Off);

    // A VM that has the processor may keep it.
    let reset = world.reset_command("kept", Some("s"));
    world.carry_out(reset);
}

#[test]
fn an_imported_snapshot_is_judged_by_its_cpu_model() {
    let imported = |model: &str| VmSpec {
        cpu_model: Some(model.to_owned()),
        ..VmSpec::default()
    };
    assert!(imported("host").may_nest());
    assert!(imported(&format!("{},+vmx", cpu_model::restricted("host"))).may_nest());
    assert!(!imported(&cpu_model::restricted("host")).may_nest());
}

#[test]
fn a_new_vm_is_emulated_only_on_request_while_any_node_has_kvm() {
    let mut world = World::mixed_and_new();
    let mut large = world.vm("large");
    large.spec.memory_bytes = 3_900 * MIB;
    world.run(large);
    assert_eq!(world.find("large").node, 1);
    let beside_full = world.vm("a");
    world.refused_with(beside_full, EMULATES);

    let mut named = world.vm_on("named", "n2");
    named.group = Some("app".into());
    world.run(named);
    let mut member = world.vm("member");
    member.group = Some("app".into());
    world.refused_with(member, EMULATES);

    let mut emulated = world.vm("emulated");
    emulated.spec.accelerator = Accelerator::Tcg;
    world.run(emulated);
    assert_eq!(world.find("emulated").node, 2);

    world.report_capacity(1, capacity());
    world.running("without-any-kvm");
}

#[test]
fn forbidden_emulation_cannot_be_requested() {
    let mut world = World::mixed_and_new();
    world.limit("ann", Allowance::Never);

    let named = world.vm_on("a", "n2");
    world.refused_with(named, "n2 would emulate it");
    let mut emulated = world.vm("a");
    emulated.spec.accelerator = Accelerator::Tcg;
    world.refused_with(emulated, "n1 would emulate it");
}

#[test]
fn a_fork_is_emulated_only_on_request() {
    let mut world = World::mixed_and_new();
    world.run_on("a", "n2");
    world.publish_snapshot("a", "s");
    let placed = |world: &mut World, placing| Fork {
        placing,
        ..world.snapshot_fork("s", "child")
    };

    for placing in [Placing::WithSource, Placing::Near, Placing::Spread] {
        let fork = placed(&mut world, placing);
        world.refused_with(fork, EMULATES);
    }
    let on_kvm = placed(&mut world, Placing::On("n1".into()));
    world.refused_with(
        on_kvm,
        "n1 has KVM, but this guest's memory needs emulation",
    );

    let named = placed(&mut world, Placing::On("n2".into()));
    world.carry_out(named);
    assert!(world.state.is_emulated(&world.find("child")));

    let booted = world.snapshot_fork("s", "booted");
    world.carry_out(Fork {
        boots_disk: true,
        ..booted
    });
    assert!(!world.state.is_emulated(&world.find("booted")));

    let reset = world.reset_command("booted", Some("s"));
    world.refused_with(reset, "needs emulation");
}

#[test]
fn a_stopped_vm_moves_to_emulation_only_on_request() {
    let mut world = World::mixed_and_new();
    let vm = world.running("a");
    world.power("a", PowerAction::ForceStop).unwrap();
    world.report(vm, Phase::Stopped);

    // A drain makes this request.
    let anywhere = world.move_command("a", None);
    world.refused_with(anywhere, EMULATES);
    let named = world.move_command("a", Some("n2"));
    world.begun(named);
}

#[test]
fn an_upgraded_cluster_moves_no_stopped_vm_to_emulation_unasked() {
    let mut world = World::mixed();
    let vm = world.run_on("a", "n1");
    world.power("a", PowerAction::ForceStop).unwrap();
    world.report(vm, Phase::Stopped);

    let anywhere = world.move_command("a", None);
    world.refused(anywhere);
    world.limit(EVERYONE, Allowance::Always);
    let anywhere = world.move_command("a", None);
    world.begun(anywhere);
}

#[test]
fn a_resume_begins_no_emulation() {
    let mut world = World::mixed_and_new();
    world.running("a");
    let snapshot = world.suspended("a");
    let suspension = Arc::make_mut(world.state.snapshots.get_mut(&snapshot).unwrap());
    suspension.content.as_mut().unwrap().accelerator = Accelerator::Kvm;
    world.ok(HoldSnapshot { snapshot, node: 2 });

    let resume = ResetVm {
        boots_disk: true,
        candidates: online([2]),
        ..world.reset_command("a", None)
    };
    world.refused_with(resume.clone(), EMULATES);

    world.limit("ann", Allowance::Always);
    world.begun(resume);
    assert_eq!(world.find("a").node, 2);
}

#[test]
fn a_lost_vm_is_restored_under_emulation_only_if_that_is_allowed() {
    let mut world = World::mixed_and_new();
    let mut protected = world.vm_on("a", "n2");
    protected.ha = true;
    world.run(protected);
    let operation = world.capture("a", Some("s"));
    world.ready(operation);
    let snapshot = operation.snapshot();
    world.ok(HoldSnapshot { snapshot, node: 1 });

    assert!(!world.state.would_restore(2, &online([1])));
    world.limit("ann", Allowance::Always);
    assert!(world.state.would_restore(2, &online([1])));
}
