//! The steps of the ledger. Each begins and ends with a running VM, and says which records must exist afterwards.

use std::mem;

use anyhow::{Context as _, ensure};
use harness::{cluster::TIMEOUT, guests::ready, image::Image, wait_for};

use super::world::{Holder, NODES, VOLUME, World};

pub type Step = fn(&mut World) -> anyhow::Result<()>;

pub const STEPS: &[Step] = &[
    |world| keeps(world, ANY, "vm stop VM"),
    |world| keeps(world, ANY, "vm restart VM"),
    |world| keeps(world, ANY, "vm move VM"),
    |world| keeps(world, &[Running], "vm pause VM"),
    |world| keeps(world, &[Running, Paused], "vm suspend VM"),
    |world| keeps(world, &[Asleep], "vm stop VM"),
    |world| keeps(world, &[Suspended], "prune"),
    race,
    race,
    race,
    resize,
    drain,
    restart_agent,
    |world| snapshot(world).map(drop),
    fork,
    fork_snapshot,
    reset,
    undo,
    boot_disk,
    commit,
    export,
    export_disk,
    import_disk,
];

/// What a command finds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    Paused,
    Suspended,
    Asleep,
    Stopped,
}
use State::{Asleep, Paused, Running, Stopped, Suspended};

const ANY: &[State] = &[Running, Paused, Suspended, Asleep, Stopped];

/// Appends a record, and puts the VM into one of `states`.
fn enter(world: &mut World, states: &[State]) -> anyhow::Result<State> {
    world.append()?;
    let state = world.choose(states);
    match state {
        Running => {}
        Paused => world.must("vm pause VM")?,
        Suspended => world.must("vm suspend VM")?,
        Stopped => world.must("vm stop VM")?,
        Asleep => {
            world.must("vm sleep VM --after 1s")?;
            wait_for("the VM to sleep", TIMEOUT, || {
                Ok((world.settle()? != "running").then_some(()))
            })?;
        }
    }
    Ok(state)
}

/// Makes the VM run again, and checks it.
fn leave(world: &mut World, state: State) -> anyhow::Result<()> {
    if state == Asleep {
        world.must("vm sleep VM --never")?;
    }
    world.bring_up()?;
    world.check()
}

/// Runs a command that discards nothing. It may refuse a VM that does not run.
fn keeps(world: &mut World, states: &[State], line: &str) -> anyhow::Result<()> {
    let state = enter(world, states)?;
    let pending = world.begin(line, 0);
    let answer = world.finish(pending)?;
    if answer.code == 1 && state != Running {
        leave(world, state)?;
        return keeps(world, &[Running], line);
    }
    answer.success()?;
    leave(world, state)
}

/// Runs commands and an append without waiting for each other. Any may be refused, but none may hang.
fn race(world: &mut World) -> anyhow::Result<()> {
    const COMMANDS: [&str; 7] = [
        "stop", "start", "restart", "pause", "resume", "suspend", "move",
    ];
    let state = enter(world, &[Running, Running, Paused, Suspended])?;
    let append = world.begin_append(300);
    let mut commands = Vec::new();
    for _ in 0..2 + world.random.below(2) {
        let command = world.choose(&COMMANDS);
        commands.push(world.begin(&format!("vm {command} VM"), 300));
    }
    for command in commands {
        let answer = world.finish(command)?;
        ensure!(matches!(answer.code, 0 | 1), "{answer:?}");
    }

    // The append waits as long as its VM is paused.
    world.bring_up()?;
    world.finish_append(append)?;
    leave(world, state)
}

fn resize(world: &mut World) -> anyhow::Result<()> {
    world.vm.disk_mib += 8;
    let line = format!("vm resize VM --disk {}M", world.vm.disk_mib);
    keeps(world, &[Running, Running, Stopped], &line)
}

fn node_of_vm(world: &World) -> anyhow::Result<usize> {
    let vm = world.cluster.vm(1, &world.vm.name)?;
    let number = vm["node"]
        .as_str()
        .and_then(|name| name.strip_prefix("node"));
    Ok(number.context("no node")?.parse()?)
}

fn drain(world: &mut World) -> anyhow::Result<()> {
    let state = enter(world, ANY)?;
    let node = node_of_vm(world)?;
    world.must(&format!("node drain node{node}"))?;
    world.must(&format!("node uncordon node{node}"))?;
    leave(world, state)
}

fn restart_agent(world: &mut World) -> anyhow::Result<()> {
    let state = enter(world, &[Running, Paused, Suspended])?;
    let node = node_of_vm(world)?;
    let agent = world.cluster.node_mut(node);
    agent.terminate()?;
    agent.start()?;
    agent.wait_answers()?;
    world.cluster.wait_online(NODES)?;
    world.note(&format!("run node{node} again"), 0, "");
    leave(world, state)
}

/// Remembers that a new snapshot has what the VM has now, and deletes old ones.
fn remember(world: &mut World, name: String) -> anyhow::Result<Holder> {
    let snapshot = Holder {
        name,
        ..world.vm.clone()
    };
    world.snapshots.push(snapshot.clone());
    for index in (0..world.snapshots.len().saturating_sub(3)).rev() {
        // This is refused while the VM depends on the snapshot.
        if world
            .aside(&format!("snapshot rm {}", world.snapshots[index].name))?
            .code
            == 0
        {
            world.snapshots.remove(index);
        }
    }
    Ok(snapshot)
}

fn snapshot_in(world: &mut World, states: &[State]) -> anyhow::Result<Holder> {
    let name = world.name("snapshot");
    keeps(world, states, &format!("snapshot create VM {name}"))?;
    remember(world, name)
}

fn snapshot(world: &mut World) -> anyhow::Result<Holder> {
    snapshot_in(world, &[Running, Paused])
}

/// A new snapshot, or an earlier one to which the VM can be reset.
fn any_snapshot(world: &mut World) -> anyhow::Result<Holder> {
    let mut fitting = world.snapshots.clone();
    fitting.retain(|snapshot| snapshot.disk_mib <= world.vm.disk_mib);
    if fitting.is_empty() || world.random.percent(50) {
        return snapshot(world);
    }
    Ok(world.choose(&fitting))
}

/// Creates a second VM with `line`, and checks that it has what `source` has. The ledger continues with one of the two,
/// which is the first unless `may_stay`.
fn derive(world: &mut World, line: &str, source: Holder, may_stay: bool) -> anyhow::Result<()> {
    let name = world.name("vm");
    world.must(&line.replace("NEW", &name))?;
    ready(&world.cluster, 1, &name)?;
    let mut other = mem::replace(&mut world.vm, Holder { name, ..source });

    if !may_stay || world.random.percent(50) {
        world.compare()?;
        mem::swap(&mut world.vm, &mut other);
    }
    world
        .aside(&format!("vm rm --force {}", other.name))?
        .success()?;
    world.check()
}

/// What a boot of the snapshot's disk must have.
fn disk_of(snapshot: &Holder) -> Holder {
    Holder {
        books: snapshot.books.without_memory(),
        ..snapshot.clone()
    }
}

fn fork(world: &mut World) -> anyhow::Result<()> {
    world.append()?;
    derive(world, "fork VM --name NEW", world.vm.clone(), true)
}

fn fork_snapshot(world: &mut World) -> anyhow::Result<()> {
    let snapshot = any_snapshot(world)?;
    derive(
        world,
        &format!("fork @{} --name NEW", snapshot.name),
        snapshot,
        true,
    )
}

/// Runs a command that takes the VM back to `target`.
fn go_back(world: &mut World, line: &str, target: Holder) -> anyhow::Result<()> {
    world.must(line)?;
    world.vm = Holder {
        name: world.vm.name.clone(),
        ..target
    };
    leave(world, Running)
}

fn reset(world: &mut World) -> anyhow::Result<()> {
    let snapshot = any_snapshot(world)?;
    enter(world, &[Running, Paused, Suspended])?;
    go_back(
        world,
        &format!("vm reset VM --to {}", snapshot.name),
        snapshot,
    )
}

fn undo(world: &mut World) -> anyhow::Result<()> {
    world.must("checkpoints on VM")?;
    world.append()?;
    let name = world.name("checkpoint");
    world.must(&format!("snapshot tag VM~0 {name}"))?;
    let before = remember(world, name)?;

    world.append()?;
    let after = world.vm.clone();
    go_back(world, "undo VM", before)?;
    if world.random.percent(50) {
        go_back(world, "undo VM --redo", after)?;
    }
    world.must("checkpoints off VM")
}

fn boot_disk(world: &mut World) -> anyhow::Result<()> {
    let choice = world.random.below(3);
    if choice == 0 {
        enter(world, &[Running, Paused])?;
        world.must("vm suspend VM")?;
        return go_back(world, "vm resume VM --boot-disk", disk_of(&world.vm));
    }

    let disk = disk_of(&any_snapshot(world)?);
    if choice == 1 {
        go_back(
            world,
            &format!("vm reset VM --to {} --boot-disk", disk.name),
            disk,
        )
    } else {
        derive(
            world,
            &format!("fork @{} --boot-disk --name NEW", disk.name),
            disk,
            true,
        )
    }
}

/// Checks a VM of the image `made`, which has the disk of `snapshot`.
fn try_image(world: &mut World, snapshot: &Holder) -> anyhow::Result<()> {
    derive(
        world,
        &format!("vm create NEW --image made {VOLUME}"),
        disk_of(snapshot),
        false,
    )?;
    world.aside("image rm made")?.success()
}

fn commit(world: &mut World) -> anyhow::Result<()> {
    let snapshot = any_snapshot(world)?;
    world.must(&format!("image commit made @{}", snapshot.name))?;
    try_image(world, &snapshot)
}

fn export(world: &mut World) -> anyhow::Result<()> {
    let snapshot = any_snapshot(world)?;
    let file = world.path("exported");
    world.must(&format!("snapshot export {} {file}", snapshot.name))?;
    world.must(&format!("snapshot import {file} --name imported"))?;

    // An import has no volumes, so the server's open file is gone, and the ledger cannot continue there.
    derive(
        world,
        &format!("fork @imported --name NEW {VOLUME}"),
        snapshot,
        false,
    )?;
    world.aside("snapshot rm imported")?.success()
}

fn export_disk(world: &mut World) -> anyhow::Result<()> {
    let snapshot = any_snapshot(world)?;
    let file = world.path("exported");
    world.must(&format!(
        "snapshot export {} {file} --disk-only",
        snapshot.name
    ))?;

    let mut options = Image::Tiny.import_options("")?;
    let disk = options.iter().position(|option| option == "--disk");
    options[disk.context("no disk")? + 1] = file;
    let mut import = vec!["image", "import", "made"];
    import.extend(options.iter().map(String::as_str));
    world.cluster.node(1).fp(&import)?.success()?;
    world.note("image import made", 0, "");
    try_image(world, &snapshot)
}

/// Such an import does not run the guest. It has what a running guest has written ahead of a named snapshot.
fn import_disk(world: &mut World) -> anyhow::Result<()> {
    let snapshot = snapshot_in(world, &[Running])?;
    let file = world.path("exported");
    world.must(&format!("snapshot export {} {file}", snapshot.name))?;
    world.must(&format!("snapshot import {file} --name made --disk-only"))?;
    try_image(world, &snapshot)
}
