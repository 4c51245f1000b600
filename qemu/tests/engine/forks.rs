//! The memory of a fork equals its parent's byte for byte, regardless of how fast the guest writes, how deep the line
//! of forks is, and how often a parent is forked.

use std::time::Duration;

use qemu::{
    machine::{
        MachineEvent,
        capture::{AfterCapture, Captured, Mode},
    },
    names::{BaseName, StreamName},
};

use crate::support::{Host, memory::compare, preparation, records};

/// The guest writes to random pages, zeroes pages, and writes to its disk at full speed.
async fn exact_under_churn(cpus: u32) -> anyhow::Result<()> {
    let host = Host::new()?;
    let mut parent = host.boot("parent", cpus, "fp.churn=64").await?;
    for round in 0..3 {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let name = format!("snap{round}");
        let captured = host
            .capture(
                &mut parent,
                &name,
                Mode::Auto,
                true,
                AfterCapture::StayPaused,
            )
            .await?;
        eprintln!("{cpus} vCPUs, capture {round}: {:?}", captured.report);
        let mut child = host
            .load(&format!("child{round}"), &captured, &name)
            .await?;
        assert_eq!(
            compare(&mut parent, &mut child).await?,
            Vec::<u32>::new(),
            "pages differ"
        );
        parent.resume().await?;
        child.resume().await?;
        assert!(child.is_running().await?);
        child.kill().await?;
    }
    parent.kill().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_child_is_exact_while_the_guest_writes_with_one_vcpu() -> anyhow::Result<()> {
    exact_under_churn(1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_child_is_exact_while_the_guest_writes_with_four_vcpus() -> anyhow::Result<()> {
    exact_under_churn(4).await
}

/// A guest can be captured from the start. The child boots to the end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_child_of_a_guest_that_just_started_boots() -> anyhow::Result<()> {
    let host = Host::new()?;
    let mut parent = host.start("parent", 1.into(), "fp.pulse", true).await?;
    let early = parent.wait_for_kernel(&Default::default()).await;
    let error = early.expect_err("the guest has no kernel yet").to_string();
    assert!(error.contains("resume it"), "{error}");
    parent.resume().await?;
    parent.wait_for_kernel(&Default::default()).await?;
    let captured = host
        .capture(
            &mut parent,
            "early",
            Mode::Auto,
            true,
            AfterCapture::StayPaused,
        )
        .await?;
    parent.kill().await?;
    let mut child = host.load("child", &captured, "early").await?;
    child.resume().await?;
    records::started(&child, 1).await?;
    child.kill().await?;
    Ok(())
}

/// Forks a fork of a fork, and then forks one parent repeatedly. Every fork is exact, streams keep to their documented
/// size, and deep or late captures store no more than early ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn depth_and_repetition_cost_nothing() -> anyhow::Result<()> {
    let host = Host::new()?;
    let mut vm = host.boot("vm0", 1, "fp.pulse").await?;

    let mut by_depth = Vec::new();
    for depth in 1..=7 {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let name = format!("depth{depth}");
        let captured = host
            .capture(&mut vm, &name, Mode::Auto, true, AfterCapture::StayPaused)
            .await?;
        let mut child = host.load(&format!("vm{depth}"), &captured, &name).await?;
        assert_eq!(
            compare(&mut vm, &mut child).await?,
            Vec::<u32>::new(),
            "depth {depth}"
        );
        vm.kill().await?;
        child.resume().await?;
        vm = child;
        by_depth.push(stored_bytes(&captured));
    }
    // The first capture stores the base.
    assert_no_growth("depth", &by_depth[1..]);

    let mut by_repetition = Vec::new();
    for again in 0..6 {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let name = format!("again{again}");
        let captured = host
            .capture(&mut vm, &name, Mode::Auto, true, AfterCapture::Resume)
            .await?;
        eprintln!("repetition {again}: {:?}", captured.report);
        assert!(captured.new_memory_bytes < 8 << 20, "little was written");
        assert!(captured.report.pause > Duration::ZERO);
        by_repetition.push(stored_bytes(&captured));
    }
    assert_no_growth("repetition", &by_repetition);

    vm.kill().await?;
    Ok(())
}

/// Returns the bytes of memory and devices that a capture has stored. Checks the size of its stream.
fn stored_bytes(captured: &Captured) -> u64 {
    assert!(captured.stream_bytes <= 6 << 20, "{captured:?}");
    captured.stream_bytes + captured.new_memory_bytes
}

/// Compares the cheapest capture of the second half with the dearest of the first. Changed pages collect in the stream
/// until they are worth a layer, so captures may grow up to that size. The guest may also touch some new pages.
fn assert_no_growth(with: &str, bytes: &[u64]) {
    const WORTH_A_LAYER: u64 = 4 << 20;
    const NEW_PAGES: u64 = 1 << 20;
    let (early, late) = bytes.split_at(bytes.len() / 2);
    let limit = early.iter().copied().fold(WORTH_A_LAYER, u64::max) + NEW_PAGES;
    assert!(
        late.iter().any(|bytes| *bytes <= limit),
        "captures grow with {with}: {bytes:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_capture_uses_a_base_that_was_created_early() -> anyhow::Result<()> {
    // Guests whose pages may be merged have anonymous memory.
    let host = Host::merging(true)?;
    let mut vm = host.boot("vm", 1, "fp.churn=1").await?;
    let copied = async {
        while vm.record().delta_base.is_none() {
            if matches!(vm.next_event().await, MachineEvent::CopyEarly) {
                vm.copy_early(BaseName("early".into())).await?;
            }
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(Duration::from_secs(60), copied).await??;
    let captured = host
        .capture(&mut vm, "s", Mode::Auto, true, AfterCapture::StayPaused)
        .await?;
    assert_eq!(captured.memory[0].0.0, "early");
    assert!(captured.new_memory_bytes < captured.memory[0].1 / 2);
    let mut child = host.load("child", &captured, "s").await?;
    assert!(compare(&mut vm, &mut child).await?.is_empty());
    child.resume().await?;
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(child.is_running().await?);
    child.kill().await?;
    vm.kill().await?;
    Ok(())
}

/// A changed byte in the stream causes an error, instead of a guest with wrong memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_stream_is_not_loaded() -> anyhow::Result<()> {
    let host = Host::new()?;
    let mut parent = host.boot("parent", 1, "fp.pulse").await?;
    let captured = host
        .capture(&mut parent, "one", Mode::Auto, true, AfterCapture::Resume)
        .await?;
    let path = host.engine.layout.stream(&StreamName("one".into()));
    let mut bytes = std::fs::read(&path)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, &bytes)?;
    let Err(error) = host.load("child", &captured, "one").await else {
        anyhow::bail!("the damaged stream was loaded");
    };
    assert!(
        error.to_string().contains("streams/one is damaged"),
        "{error}"
    );
    assert!(parent.is_running().await?);
    bytes[middle] ^= 1;
    std::fs::write(&path, &bytes)?;
    let mut child = host.load("whole", &captured, "one").await?;
    child.kill().await?;
    parent.kill().await?;
    Ok(())
}

/// Several captures of one machine can be prepared at the same time, but only the last preparation is kept. A fork that
/// was started for an earlier one must still get the memory of its own capture.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_child_that_waits_maps_the_base_of_its_capture() -> anyhow::Result<()> {
    let host = Host::new()?;
    let mut parent = host.boot("parent", 1, "fp.pulse").await?;
    let expected = parent.expected_capture()?;
    let mut child = host.wait("child", &expected, 1).await?;
    for name in ["one", "other"] {
        parent.prepare(preparation(name)).await?;
    }
    let captured = host
        .capture(
            &mut parent,
            "one",
            Mode::Auto,
            true,
            AfterCapture::StayPaused,
        )
        .await?;
    assert_eq!(captured.layers, expected.layers);
    let stream = host.checked("one", &captured).await?;
    child.load(&stream).await?;
    assert_eq!(
        compare(&mut parent, &mut child).await?,
        Vec::<u32>::new(),
        "pages differ"
    );
    child.kill().await?;
    parent.kill().await?;
    Ok(())
}

/// Restarts the agent's view of a machine. All private pages then count as written, and the capture drops those that
/// equal the base. The fork must be exact.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_adopted_guest_is_captured_exactly() -> anyhow::Result<()> {
    let host = Host::new()?;
    let mut parent = host.boot("parent", 1, "fp.pulse").await?;
    host.capture(
        &mut parent,
        "before",
        Mode::Auto,
        true,
        AfterCapture::Resume,
    )
    .await?;
    let (record, pid) = (parent.record().clone(), parent.process());
    drop(parent);

    let mut parent = host
        .adopt("parent", record)
        .await?
        .expect("the machine should still be running");
    assert_eq!(parent.process(), pid);
    assert!(parent.is_running().await?);
    let captured = host
        .capture(
            &mut parent,
            "after",
            Mode::Auto,
            true,
            AfterCapture::StayPaused,
        )
        .await?;
    eprintln!("after adoption: {:?}", captured.report);
    assert_eq!(
        captured.memory[0].0.0, "before",
        "most pages should still equal the base"
    );
    let mut child = host.load("child", &captured, "after").await?;
    assert_eq!(compare(&mut parent, &mut child).await?, Vec::<u32>::new());
    child.kill().await?;
    parent.kill().await?;
    Ok(())
}

/// Without write tracking all memory is copied during the pause. This is slower but just as exact. A live capture is
/// refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_write_tracking_captures_are_paused_and_exact() -> anyhow::Result<()> {
    let host = Host::with_tracking(false)?;
    let mut parent = host.boot("parent", 1, "fp.churn=16").await?;
    let refused = host
        .capture(&mut parent, "live", Mode::Live, true, AfterCapture::Resume)
        .await;
    assert!(
        refused
            .unwrap_err()
            .to_string()
            .contains("cannot capture a VM while it runs")
    );
    for name in ["first", "second"] {
        let captured = host
            .capture(
                &mut parent,
                name,
                Mode::Auto,
                true,
                AfterCapture::StayPaused,
            )
            .await?;
        assert!(!captured.report.live);
        let mut child = host.load(&format!("child-{name}"), &captured, name).await?;
        assert_eq!(
            compare(&mut parent, &mut child).await?,
            Vec::<u32>::new(),
            "{name}"
        );
        child.kill().await?;
        parent.resume().await?;
    }
    parent.kill().await?;
    Ok(())
}
