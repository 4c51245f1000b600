//! Directed scenarios that go through all cases of a kind, instead of steering towards one event.

use anyhow::{Context as _, ensure};
use domain::{BUILD_PREFIX, CaptureMode, CreateSnapshot, Life, OperationId, Phase, State};
use proto::v1::{self, PowerAction, RestartPolicy};
use qemu::exits::Cause;
use ulid::Ulid;

use crate::{
    faults::{self, Kind, Repair},
    operator,
    requests::Request,
    runtime::time,
    stage::{SECOND, SPOT, TIMEOUT, create, during, find, name, populate, snapshot},
    workload,
    world::{IMAGE, World},
};

/// Sends each request that can start or end a guest to a VM in each state. Lets guests end in each way, under each restart
/// policy.
pub fn every_state(world: &mut World) -> anyhow::Result<()> {
    let template = create(world, SPOT)?;
    let template = snapshot(world, &template, 2)?;
    let preparations: [fn(String) -> Request; 4] = [
        |vm| workload::power(vm, PowerAction::Resume),
        |vm| workload::power(vm, PowerAction::Pause),
        |vm| workload::power(vm, PowerAction::Stop),
        workload::suspension,
    ];

    for prepare in preparations {
        let fork = v1::ForkRequest {
            node: name(SPOT),
            ..workload::forks(template.clone(), 1)
        };
        let vm = world.demand(fork)?;
        for request in requests_about(&vm, &template) {
            world.demand(prepare(vm.clone()))?;
            // Not every request suits every state. The oracle checks that a refusal changes nothing.
            let _outcome = world.run_client(world.patient_sender().send(request))?;
            operator::revive(world)?;
        }
        world.demand(workload::deletion(vm))?;
    }

    for restart in [
        RestartPolicy::Never,
        RestartPolicy::OnFailure,
        RestartPolicy::Always,
    ] {
        for cause in faults::GUEST_ENDS {
            let vm = world.demand(v1::CreateVmRequest {
                restart: restart.into(),
                ..workload::creation(IMAGE)
            })?;
            faults::end_guest(world, vm.parse()?, cause);
            world.run_for(SECOND / 10)?;
            world.wait_for_rest()?;

            let restarts = cause == Cause::Reboot
                || restart == RestartPolicy::Always
                || restart == RestartPolicy::OnFailure && cause != Cause::Poweroff;
            let phase = find(world, &vm)?.phase;
            ensure!(
                (phase == Phase::Running) == restarts,
                "with {restart:?}, a VM is {phase:?} after a {cause:?}"
            );
            world.demand(workload::deletion(vm))?;
        }
    }

    // A guest that waits for its restart has no memory to save.
    let vm = world.demand(v1::CreateVmRequest {
        node: name(SPOT),
        restart: RestartPolicy::Always.into(),
        ..workload::creation(IMAGE)
    })?;
    for _ in 0..8 {
        world.wait_for_rest()?;
        faults::end_guest(world, vm.parse()?, Cause::Reboot);
        world.run_for(SECOND / 10)?;
    }
    operator::depart(world, SPOT)
}

fn requests_about(vm: &str, snapshot: &str) -> Vec<Request> {
    let power = |action| workload::power(vm.to_owned(), action);
    let reset = |boot_disk| v1::ResetVmRequest {
        boot_disk,
        ..workload::resetting(vm.to_owned(), snapshot.to_owned())
    };
    let resize = |memory_bytes, disk_bytes| v1::ResizeVmRequest {
        vm: vm.to_owned(),
        memory_bytes,
        disk_bytes,
        ..Default::default()
    };
    let resume_from_disk = v1::SetVmPowerRequest {
        vm: vm.to_owned(),
        action: PowerAction::Resume.into(),
        boot_disk: true,
        ..Default::default()
    };

    vec![
        power(PowerAction::Start),
        power(PowerAction::Stop),
        power(PowerAction::ForceStop),
        power(PowerAction::Restart),
        resume_from_disk.into(),
        reset(false).into(),
        reset(true).into(),
        workload::moving(vm.to_owned(), String::new()),
        resize(512 << 20, 0).into(),
        resize(0, 16 << 30).into(),
    ]
}

/// A host with every kind of VM shuts down and returns: once in a healthy cluster, and once without a majority.
pub fn host_shutdowns(world: &mut World) -> anyhow::Result<()> {
    populate(world)?;
    let phases = |state: &State| Vec::from_iter(state.vms.values().map(|vm| vm.phase));
    let before = phases(&world.state());

    for is_isolated in [false, true] {
        let partition = is_isolated.then(|| faults::isolate(SPOT, world));
        during(world, Kind::Shutdown, SPOT, |world| {
            world.run_for(faults::SHUTDOWN_TIME)
        })?;
        partition.map_or(Ok(()), |partition| partition.carry_out(world))?;
        world.wait_for_health()?;
        world.wait_for_rest()?;
        world.run_until("the same VMs", TIMEOUT, |world| {
            Ok(phases(&world.state()) == before)
        })?;
    }
    Ok(())
}

/// A node gives up all that it can spare: checkpoints, the cache of builds, and what the store has. VMs then start without
/// those files.
pub fn space(world: &mut World) -> anyhow::Result<()> {
    let vms = populate(world)?;
    world.hosts[&SPOT].disk.fill(2 * os::PAGE as u64)?;
    world.host_mut(SPOT)?.has_had_fault = true;
    let checkpoints = world.state().snapshots.len();
    world.run_until("fewer checkpoints", TIMEOUT, |world| {
        Ok(world.state().snapshots.len() < checkpoints)
    })?;
    Repair::MakeRoom(SPOT).carry_out(world)?;
    world.wait_for_health()?;

    // Steps and scheduled snapshots must make room in a full quota.
    world.run_for(35 * SECOND)?;
    world.demand(workload::quota(&world.state(), domain::LOCAL_OWNER, 0))?;
    world.end_step(&*find(world, &vms.running)?);
    world.run_for(11 * SECOND)?;
    operator::tidy_up(world)?;

    let builder = create(world, SPOT)?;
    let cache = cache_of_build(&builder);
    let cached = cache.operation.snapshot();
    world.propose(cache)?;
    world.wait_for_rest()?;
    world.demand(workload::deletion(builder))?;

    world.import_image(&format!("{BUILD_PREFIX}base"))?;

    world.demand(workload::set_store())?;
    world.import_image("unused")?;
    for vm in [&vms.running, &vms.protected] {
        world.demand(workload::suspension(vm.clone()))?;
    }
    world.wait_for_rest()?;
    // The first prune finds that the store has lost its files, which are then uploaded again.
    world
        .store
        .lose_uploads(world.state().cluster.context("no cluster")?)?;
    for _ in 0..2 {
        world.run_for(2 * SECOND)?;
        for node in 1..=SPOT {
            world.demand(v1::PruneRequest {
                node: name(node),
                ..Default::default()
            })?;
        }
        world.wait_for_rest()?;
    }
    ensure!(
        !world.state().snapshots.contains_key(&cached),
        "the cache of a build has survived a prune"
    );

    world.demand(workload::power(vms.running, PowerAction::ForceStop))?;
    let unused = world.state();
    let unused = unused.images.values().find(|image| image.name == "unused");
    let image = unused.context("an image is gone")?.id.to_string();
    world.demand(v1::DeleteImageRequest {
        image,
        ..Default::default()
    })?;
    world.wait_for_rest()
}

/// Only the build engine may use these names, so this is no request of a client.
fn cache_of_build(vm: &str) -> CreateSnapshot {
    let tomorrow = time::wall_clock().as_millis() as u64 + 86_400_000;
    CreateSnapshot {
        operation: OperationId::from_ulid(Ulid::generate().0),
        vm: vm.to_owned(),
        name: Some(format!("{BUILD_PREFIX}step")),
        mode: CaptureMode::Auto,
        life: Life::Until(tomorrow),
        replicas: 0,
        candidates: Vec::new(),
        expires_at: tomorrow,
        note: Default::default(),
    }
}
