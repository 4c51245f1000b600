//! Captures guests while KSM merges pages at full speed. KSM makes merged pages count as written, and may replace pages
//! of zeros by the kernel's shared one. Forks must still have exactly the parent's memory, and streams must contain
//! only what the guest wrote, not what was merged.
//!
//! Changes the host's KSM settings and restores them.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use os::ksm::{Ksm, KsmLock, LOCK_FILE, Pace, SETTINGS, Settings};
use qemu::{
    footprint,
    machine::{
        Machine,
        capture::{AfterCapture, Mode},
    },
    record::{HOST_BOOT, host_boot},
};

use crate::support::{Host, memory::compare};

/// Runs KSM at full speed until dropped. Then restores the original settings.
struct Hardest {
    ksm: Ksm,
    found: Settings,
    lock: KsmLock,
}

impl Hardest {
    async fn begin(zero_pages: bool) -> anyhow::Result<Self> {
        let ksm = Ksm::of_host().context("this kernel cannot merge memory")?;
        let deadline = Instant::now() + Duration::from_secs(120);
        let mut lock = loop {
            if let Some(lock) =
                KsmLock::take(Path::new(LOCK_FILE), &host_boot(Path::new(HOST_BOOT))?)?
            {
                break lock;
            }
            anyhow::ensure!(
                Instant::now() < deadline,
                "another process controls KSM on this host"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        };
        let found = match lock.found()? {
            Some(found) => found,
            None => ksm.settings()?,
        };
        lock.keep(&found)?;
        let hardest = Self { ksm, found, lock };
        hardest.ksm.set_pace(Pace::Steady {
            pages: 200_000,
            sleep_ms: 0,
        })?;
        let zero_pages = if zero_pages { "1" } else { "0" };
        fs::write(Path::new(SETTINGS).join("use_zero_pages"), zero_pages)?;
        Ok(hardest)
    }

    /// Waits for three more full scans, after which all equal pages are merged. Returns the merged memory of `vm`,
    /// bytes.
    async fn merged(&self, vm: &Machine) -> anyhow::Result<u64> {
        let before = self.ksm.figures()?.full_scans;
        let deadline = Instant::now() + Duration::from_secs(120);
        while self.ksm.figures()?.full_scans < before + 3 {
            anyhow::ensure!(Instant::now() < deadline, "KSM does not complete its scans");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(footprint::of(vm.process().pid)?.merged)
    }
}

impl Drop for Hardest {
    fn drop(&mut self) {
        let restored = self.ksm.restore(&self.found);
        if let Err(error) = restored.and_then(|()| self.lock.clear()) {
            eprintln!("cannot restore the KSM settings: {error}");
        }
    }
}

/// Captures a guest, its fork, and a fork of the fork in all modes, while the guest writes and KSM merges its pages.
async fn exact_and_small(zero_pages: bool, tracked: bool) -> anyhow::Result<()> {
    let host = Host::merging(tracked)?;
    let mut vm = host.boot("vm", 1, "fp.churn=4 fp.equal=16").await?;
    let hardest = Hardest::begin(zero_pages).await?;
    // The guest has no base yet. The first capture creates one.
    host.capture(&mut vm, "first", Mode::Auto, true, AfterCapture::Resume)
        .await?;
    let mut sizes = Vec::new();
    let mut most = 0;
    for round in 0..6 {
        let merged = hardest.merged(&vm).await?;
        most = most.max(merged);
        let mode = [Mode::Auto, Mode::Paused][round % 2];
        let name = format!("s{round}");
        let captured = host
            .capture(&mut vm, &name, mode, true, AfterCapture::StayPaused)
            .await?;
        eprintln!(
            "round {round}, {mode:?}: {} MiB merged, {} KiB in the stream, new base {}, {:?} ahead, {:?} pause",
            merged >> 20,
            captured.stream_bytes >> 10,
            captured.report.new_base,
            captured.report.ahead,
            captured.report.agent_pause,
        );
        sizes.push(captured.stream_bytes);
        let mut child = host.load(&format!("vm{round}"), &captured, &name).await?;
        assert_eq!(
            compare(&mut vm, &mut child).await?,
            Vec::<u32>::new(),
            "pages differ in round {round}"
        );
        if round % 3 == 2 {
            vm.kill().await?;
            vm = child;
        } else {
            child.resume().await?;
            tokio::time::sleep(Duration::from_millis(200)).await;
            child.kill().await?;
        }
        vm.resume().await?;
    }
    assert!(most > 16 << 20, "KSM merged too little: {most} bytes");
    // The guest rewrites 4 MiB continuously. Everything else in this image writes one or two MiB.
    assert!(
        sizes.iter().all(|size| *size < 12 << 20),
        "streams are too large: {sizes:?}"
    );
    vm.kill().await?;
    let (ksm, found) = (hardest.ksm.clone(), hardest.found.clone());
    drop(hardest);
    assert_eq!(ksm.settings()?, found, "the host's settings");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn merged_guests_are_captured_exactly() -> anyhow::Result<()> {
    exact_and_small(false, true).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guests_whose_zeros_are_merged_are_captured_exactly() -> anyhow::Result<()> {
    exact_and_small(true, true).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn merged_guests_whose_writes_are_not_tracked_are_captured_exactly() -> anyhow::Result<()> {
    exact_and_small(true, false).await
}
