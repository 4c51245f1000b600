//! Memory in several files: sealed shared memory, layers on top of it, and pages that are freed.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use qemu::{
    bases::Saving,
    host,
    machine::{
        Machine,
        capture::{AfterCapture, Captured, Mode},
    },
    names::{BaseName, StreamName},
    page_set::PageSet,
    preload::shared_descriptor,
    sparse::allocated_bytes,
};
use tokio::time::{Instant, sleep};

use crate::support::{Host, memory::compare};

const MIB: u64 = 1 << 20;

/// Captures a machine, and checks that a fork has the same memory. Returns the fork. Both are paused.
async fn fork(host: &Host, vm: &mut Machine, name: &str) -> anyhow::Result<(Captured, Machine)> {
    let captured = host
        .capture(vm, name, Mode::Auto, true, AfterCapture::StayPaused)
        .await?;
    let mut child = host.load(&format!("of-{name}"), &captured, name).await?;
    let wrong = compare(vm, &mut child).await?;
    ensure!(wrong.is_empty(), "{name}: pages differ: {wrong:?}");
    Ok((captured, child))
}

fn save(host: &Host, base: &BaseName) -> anyhow::Result<()> {
    let mut saving = Saving::begin(&host.engine.bases, base)?;
    while !saving.step()? {}
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_capture_copies_nothing_and_later_ones_only_changes() -> anyhow::Result<()> {
    let host = Host::new()?;
    let mut vm = host.boot("vm", 1, "fp.churn=8").await?;
    let (first, mut child) = fork(&host, &mut vm, "s0").await?;
    assert_eq!(
        (first.report.ahead_bytes, first.report.paused_bytes),
        (0, 0)
    );
    child.kill().await?;
    let base = &first.memory[0].0;
    save(&host, base)?;

    let (mut layers, deadline) = (0, Instant::now() + Duration::from_secs(150));
    for round in 1.. {
        ensure!(
            Instant::now() < deadline,
            "the guest wrote only {layers} layers"
        );
        vm.resume().await?;
        sleep(Duration::from_millis(500)).await;
        let (captured, mut child) = fork(&host, &mut vm, &format!("s{round}")).await?;
        assert_eq!(&captured.memory[0].0, base);
        // In the first rounds, the guest may still be booting.
        assert!(
            round < 3 || captured.new_memory_bytes + captured.stream_bytes < 26 * MIB,
            "{captured:?}"
        );
        layers += u32::from(captured.report.new_base);
        if layers == 2 {
            std::mem::swap(&mut vm, &mut child);
        }
        child.kill().await?;
        if layers == 4 {
            break;
        }
    }
    vm.kill().await?;
    Ok(())
}

/// The guest overwrites much of its base, in its memory and on disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_that_nobody_needs_are_freed_and_the_rest_stays_exact() -> anyhow::Result<()> {
    let host = Host::new()?;
    let mut vm = host.boot("vm", 1, "fp.churn=64").await?;
    // The guest must have written its memory once.
    let (pid, deadline) = (vm.process().pid, Instant::now() + Duration::from_secs(150));
    let shared = format!(
        "/proc/{pid}/fd/{}",
        shared_descriptor(pid)?.context("no shared memory")?
    );
    let in_memory = || anyhow::Ok(allocated_bytes(&std::fs::metadata(&shared)?));
    while in_memory()? < 110 * MIB {
        ensure!(Instant::now() < deadline, "the guest fills too little");
        sleep(Duration::from_millis(100)).await;
    }
    sleep(Duration::from_secs(3)).await;
    let (first, mut child) = fork(&host, &mut vm, "first").await?;
    let base = &first.memory[0].0;
    save(&host, base)?;
    let (sealed, written) = (in_memory()?, host::own_memory(pid)?);
    vm.resume().await?;
    while host::own_memory(pid)? < written + 56 * MIB {
        ensure!(Instant::now() < deadline, "the guest writes too little");
        sleep(Duration::from_millis(100)).await;
    }
    vm.free_sealed_pages().await?;
    assert!(in_memory()? >= sealed, "a fork still maps the pages");
    child.kill().await?;
    vm.pause().await?;
    let (_, mut before) = fork(&host, &mut vm, "before").await?;
    vm.free_sealed_pages().await?;
    assert!(in_memory()? < sealed - 30 * MIB);
    assert_eq!(compare(&mut vm, &mut before).await?, [0; 0]);
    before.kill().await?;

    let map = vm.record().builds_on().context("no map")?;
    let on_disk = || anyhow::Ok(allocated_bytes(&host.engine.layout.base(base).metadata()?));
    let whole = on_disk()?;
    for (file, used) in map.files().iter().zip(map.used_pages()) {
        host.engine.bases.trim(file, &PageSet::of(&used))?;
    }
    let left = on_disk()?;
    assert!(left < whole - 8 * MIB, "{left} of {whole} bytes are left");
    vm.resume().await?;
    fork(&host, &mut vm, "after").await?.1.kill().await?;
    vm.kill().await?;
    Ok(())
}

/// A snapshot from 0.1.0 has one whole base, and no memory map in its stream. Later snapshots build on that base.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn layers_begin_on_top_of_a_flat_base() -> anyhow::Result<()> {
    let host = Host::new()?;
    let mut vm = host.boot("vm", 1, "fp.churn=48").await?;
    let (first, mut child) = fork(&host, &mut vm, "first").await?;
    child.kill().await?;
    vm.kill().await?;

    let name = StreamName("first".into());
    let map = host.engine.bases.map_of(&name)?.context("no map")?;
    let stream = std::fs::File::options()
        .write(true)
        .open(host.engine.layout.stream(&name))?;
    stream.set_len(stream.metadata()?.len() - qemu::stream::map_trailer(&map).len() as u64)?;
    assert_eq!(
        (host.engine.bases.map_of(&name)?, first.memory.len()),
        (None, 1)
    );

    let mut vm = host.load_edited("flat", &first, "first").await?;
    vm.resume().await?;
    let (_, mut child) = fork(&host, &mut vm, "layered").await?;
    let map = child.record().builds_on().context("no map")?;
    assert_eq!(map.flat_base(), Some(&first.memory[0].0));
    child.kill().await?;
    vm.kill().await?;
    Ok(())
}
