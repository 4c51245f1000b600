//! Changes of a process's mappings must not change its memory: a parent maps its own layers, and a fork maps ahead what
//! an earlier fork has touched.

use std::{fs::File, ops::Range, os::unix::fs::FileExt as _, time::Duration};

use anyhow::{Context as _, bail, ensure};
use qemu::{
    hardware::Accelerator,
    machine::{
        Machine, MachineEvent,
        capture::{AfterCapture, Mode, ShareStep},
    },
    names::StreamName,
    page_set::{PageSet, page_count},
    sparse::bytes,
};
use tokio::time::{sleep, timeout};

use crate::support::{Host, memory::compare, preparation, records};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Pages that the guest's kernel does not know, so that only the test writes them: the last 40 MiB.
const SPARE: Range<u32> = 216 * 256..256 * 256;
const WITHOUT_SPARE: &str = "mem=216M";

/// Writes to the spare pages from outside the guest, as a device does, and knows what they must contain.
struct Spare {
    process_memory: File,
    address: u64,
    content: Vec<u8>,
}

impl Spare {
    async fn open(vm: &Machine) -> anyhow::Result<Self> {
        let path = format!("/proc/{}/mem", vm.process().pid);
        Ok(Self {
            process_memory: File::options().read(true).write(true).open(path)?,
            address: vm.main_memory().await?.address() + bytes(SPARE.start),
            content: vec![0; bytes(SPARE.end - SPARE.start) as usize],
        })
    }

    /// Gives each page a content of its own. Pages are counted from the first spare one.
    fn write(&mut self, pages: Range<u32>, value: u8) -> anyhow::Result<()> {
        for page in pages {
            let content = &mut self.content[bytes(page) as usize..bytes(page + 1) as usize];
            content.fill(value);
            content[..4].copy_from_slice(&page.to_le_bytes());
            self.process_memory
                .write_all_at(content, self.address + bytes(page))?;
        }
        Ok(())
    }

    fn check(&self) -> anyhow::Result<()> {
        let mut found = vec![0; self.content.len()];
        self.process_memory
            .read_exact_at(&mut found, self.address)?;
        ensure!(found == self.content, "the parent's memory has changed");
        Ok(())
    }
}

/// Captures a machine, and checks that a fork has the same memory. The fork runs for a moment, and the parent continues.
async fn fork(host: &Host, vm: &mut Machine, name: &str) -> anyhow::Result<()> {
    let captured = host
        .capture(vm, name, Mode::Auto, true, AfterCapture::StayPaused)
        .await?;
    let mut child = host.load(&format!("of-{name}"), &captured, name).await?;
    let wrong = compare(vm, &mut child).await?;
    ensure!(wrong.is_empty(), "{name}: pages differ: {wrong:?}");

    child.resume().await?;
    child.kill().await?;
    vm.resume().await?;
    Ok(())
}

async fn step(vm: &mut Machine) -> anyhow::Result<ShareStep> {
    loop {
        match vm.next_event().await {
            MachineEvent::ShareLayer => return Ok(vm.share_layer().await?),
            MachineEvent::FreeSealed => vm.free_sealed_pages().await?,
            MachineEvent::GuestStopped => {}
            other => bail!("unexpected: {other:?}"),
        }
    }
}

async fn finish_layer(vm: &mut Machine) -> anyhow::Result<()> {
    while timeout(TIMEOUT, step(vm)).await?? == ShareStep::Continues {}
    Ok(())
}

async fn private_spare_pages(vm: &Machine) -> anyhow::Result<usize> {
    let private = PageSet::of(&vm.main_memory().await?.resident_pages()?);
    Ok(page_count(&private.within(&[SPARE])))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_parent_maps_its_layer_and_loses_no_write() -> anyhow::Result<()> {
    let host = Host::new()?;
    let mut vm = host
        .boot("vm", 1, &format!("{WITHOUT_SPARE} fp.churn=8"))
        .await?;
    fork(&host, &mut vm, "base").await?;
    let mut spare = Spare::open(&vm).await?;
    spare.write(0..10_240, 1)?;
    fork(&host, &mut vm, "layer").await?;

    // Writes before the pages are chosen, and after it: captured, only scanned, and neither.
    spare.write(0..1, 2)?;
    assert_eq!(
        timeout(TIMEOUT, step(&mut vm)).await??,
        ShareStep::Continues
    );
    spare.write(9000..10_240, 3)?;
    host.capture(&mut vm, "unforked", Mode::Auto, true, AfterCapture::Resume)
        .await?;
    spare.write(1..2, 4)?;
    vm.prepare(preparation("dropped")).await?;
    vm.release(&StreamName("dropped".into()))?;
    spare.write(2..3, 5)?;

    finish_layer(&mut vm).await?;
    spare.check()?;
    let private = private_spare_pages(&vm).await?;
    assert!(private < 2000, "{private} pages are still private");

    // Pages that are written again are captured, and stay private for now.
    spare.write(2000..6000, 6)?;
    fork(&host, &mut vm, "rewritten").await?;
    finish_layer(&mut vm).await?;
    finish_layer(&mut vm).await?;
    assert!(private_spare_pages(&vm).await? >= 4000);

    spare.write(7000..7001, 7)?;
    let record = vm.record().clone();
    drop(vm);
    let mut vm = host
        .adopt("vm", record)
        .await?
        .context("the VM has ended")?;
    fork(&host, &mut vm, "adopted").await?;
    spare.check()?;
    vm.kill().await?;
    records::console_is_clean(&host, "vm")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fork_maps_pages_ahead_only_under_kvm_and_stays_exact() -> anyhow::Result<()> {
    let host = Host::new()?;
    let mut vm = host.boot("vm", 1, "fp.churn=8").await?;
    let captured = host
        .capture(&mut vm, "s", Mode::Auto, true, AfterCapture::StayPaused)
        .await?;

    let mut first = host.load("first", &captured, "s").await?;
    let mut recorded = host.engine.working_sets.recorded();
    first.resume().await?;
    timeout(TIMEOUT, recorded.recv()).await??;
    first.kill().await?;

    let mut second = host.load("second", &captured, "s").await?;
    let memory = second.main_memory().await?;
    let loaded = page_count(&memory.resident_pages()?);
    second.prefault().await;
    let has_mapped = page_count(&memory.resident_pages()?) > loaded;
    assert_eq!(
        has_mapped,
        captured.hardware.accelerator == Accelerator::Kvm
    );
    assert_eq!(compare(&mut vm, &mut second).await?, [0; 0]);

    // KVM has writable entries for these pages, and the captures must still see each write.
    second.resume().await?;
    for name in ["once", "twice"] {
        sleep(Duration::from_millis(100)).await;
        fork(&host, &mut second, name).await?;
    }
    second.kill().await?;
    vm.kill().await?;
    records::console_is_clean(&host, "second")
}
