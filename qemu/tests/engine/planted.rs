//! Tests the checks of `exact.rs` with damaged snapshots: one page is missing, the firmware is missing, or a disk block
//! is lost. Each check must report exactly the planted error.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::Path,
    process::Command,
};

use anyhow::Context as _;
use qemu::{
    hardware::MachineType,
    layout::share,
    machine::{
        Machine,
        capture::{AfterCapture, Captured, Mode},
    },
    memory_map::MemoryMap,
    names::StreamName,
};
use test_guest::pages::Page;

use crate::support::{
    DISK, Host, Topology,
    memory::{compare, compare_firmware},
    planted, q35, records,
};

const PAGE: usize = 4096;

/// A guest whose last capture has added no memory file, so that its stream has the latest changes.
struct Captures {
    host: Host,
    parent: Machine,
    captured: Captured,
    map: MemoryMap,
    stream: Vec<u8>,
}

impl Captures {
    async fn new(machine: MachineType) -> anyhow::Result<Self> {
        let mut host = Host::new()?;
        host.disk = DISK + (4 << 20);
        let topology = Topology { machine, cpus: 1 };
        let mut parent = host
            .boot("parent", topology, "fp.pulse=all fp.grow=off")
            .await?;
        records::started(&parent, 1).await?;

        // A capture after many changes writes them to a memory layer. So capture until the changes fit the stream.
        let mut files_before = Vec::new();
        for round in 0..10 {
            let name = format!("capture{round}");
            let captured = host
                .capture(
                    &mut parent,
                    &name,
                    Mode::Auto,
                    true,
                    AfterCapture::StayPaused,
                )
                .await?;
            let name = StreamName(name);
            let map = host.engine.bases.map_of(&name)?.context("no map")?;
            if map.files() == files_before {
                let stream = fs::read(host.engine.layout.stream(&name))?;
                return Ok(Self {
                    host,
                    parent,
                    captured,
                    map,
                    stream,
                });
            }
            files_before = map.files().to_vec();

            // Let the guest write several records, so that the files are more than one record behind.
            for _ in 0..4 {
                let moment = records::in_memory(&parent.main_memory().await?)?;
                records::resume(&mut parent, &moment).await?;
                parent.pause().await?;
            }
            parent.resume().await?;
        }
        anyhow::bail!("each capture has added a memory layer")
    }

    /// Loads a fork of the last capture after `leave_out` has removed something from the stream.
    async fn child(
        &self,
        name: &str,
        leave_out: impl FnOnce(&mut Vec<u8>) -> anyhow::Result<()>,
    ) -> anyhow::Result<Machine> {
        let mut stream = self.stream.clone();
        leave_out(&mut stream)?;
        let layout = &self.host.engine.layout;
        let path = layout.stream(&StreamName(name.into()));
        fs::write(&path, stream)?;
        share(&path, layout.readers())?;
        self.host.load_edited(name, &self.captured, name).await
    }

    /// Returns the pages of the stream whose content differs from the memory files.
    async fn changed_pages(&self) -> anyhow::Result<Vec<(u32, Vec<u8>)>> {
        let memory = self.parent.main_memory().await?;
        let mut changed = Vec::new();
        for page in planted::pages(&self.stream)? {
            let (mut now, mut then) = (vec![0; PAGE], vec![0; PAGE]);
            memory.read(u64::from(page) * PAGE as u64, &mut now)?;
            if let Some(source) = self
                .map
                .within(page..page + 1)
                .find_map(|extent| extent.source)
            {
                let file = self
                    .host
                    .engine
                    .bases
                    .read(&self.map.files()[source.file as usize])?;
                file.read_exact_at(&mut then, u64::from(source.page) * PAGE as u64)?;
            }
            if now != then {
                changed.push((page, now));
            }
        }
        Ok(changed)
    }
}

/// The comparison reports a missing page, regardless of its position in the stream.
async fn a_page_left_out_is_named(machine: MachineType) -> anyhow::Result<()> {
    let mut captures = Captures::new(machine).await?;
    let changed = captures.changed_pages().await?;
    assert!(changed.len() > 2);
    for (i, at) in [0, changed.len() / 2, changed.len() - 1]
        .into_iter()
        .enumerate()
    {
        let page = changed[at].0;
        let mut child = captures
            .child(&format!("child{i}"), |stream| {
                planted::leave_out_page(stream, page)
            })
            .await?;
        assert_eq!(compare(&mut captures.parent, &mut child).await?, [page]);
        child.kill().await?;
    }
    captures.parent.kill().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_left_out_of_a_microvm_is_named() -> anyhow::Result<()> {
    a_page_left_out_is_named(MachineType::Microvm).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_left_out_of_a_q35_is_named() -> anyhow::Result<()> {
    a_page_left_out_is_named(q35()).await
}

/// Without the comparison of memory: the records alone must show that a page with records is missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_of_records_left_out_is_missed_by_the_records() -> anyhow::Result<()> {
    let mut captures = Captures::new(MachineType::Microvm).await?;
    let page = captures
        .changed_pages()
        .await?
        .into_iter()
        .filter(|(_, bytes)| Page::decode(bytes).is_some())
        .max_by_key(|(_, bytes)| Page::decode(bytes).map(|page| page.number))
        .context("no page with records was written")?
        .0;
    for (name, whole) in [("whole", true), ("planted", false)] {
        let mut child = captures
            .child(name, |stream| match whole {
                true => Ok(()),
                false => planted::leave_out_page(stream, page),
            })
            .await?;
        let memory = records::in_memory(&child.main_memory().await?);
        child.kill().await?;
        let disk = records::on_disk(&captures.host, &child)?;
        let reported = memory.and_then(|memory| records::agree(&memory, &disk));
        assert_eq!(reported.is_ok(), whole, "{reported:?}");
    }
    captures.parent.kill().await?;
    Ok(())
}

/// If a firmware block is missing from the stream, the check reports the block's name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_firmware_block_left_out_is_named() -> anyhow::Result<()> {
    let captures = Captures::new(q35()).await?;
    let mut child = captures
        .child("child", |stream| {
            planted::leave_out_block(stream, "pc.bios")
        })
        .await?;
    assert_eq!(
        compare_firmware(&captures.parent, &child).await?,
        ["pc.bios"]
    );
    child.kill().await?;
    Ok(())
}

/// Returns the offset of the inodes of the guest's programs on the disk.
fn inodes_of_programs(image: &Path) -> anyhow::Result<u64> {
    let stats = Command::new("/sbin/debugfs")
        .args(["-R", "imap /bin/busybox"])
        .arg(image)
        .output()?;
    let text = String::from_utf8(stats.stdout)?;
    let (_, rest) = text
        .split_once("located at block ")
        .with_context(|| text.clone())?;
    let block: u64 = rest.split(',').next().unwrap_or_default().trim().parse()?;
    Ok(block * PAGE as u64)
}

/// Overwrites a block of the raw disk, and one of the file system's metadata.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_block_of_the_disk_lost_is_missed() -> anyhow::Result<()> {
    let mut captures = Captures::new(MachineType::Microvm).await?;
    let memory = records::in_memory(&captures.parent.main_memory().await?)?;
    captures.parent.kill().await?;
    let work = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let image = work.path().join("disk");
    records::convert(&captures.host, &captures.parent, &image)?;
    let inodes = inodes_of_programs(&image)?;
    // The overwritten place: none, the first raw page, or some inodes.
    for (place, reported) in [
        (None, None),
        (Some(DISK), Some("raw disk")),
        (Some(inodes), Some("e2fsck")),
    ] {
        records::convert(&captures.host, &captures.parent, &image)?;
        if let Some(place) = place {
            // Replay the journal first. Otherwise the replay could restore the lost block.
            records::replay(&image)?;
            let file = File::options().write(true).open(&image)?;
            file.write_all_at(&[0; PAGE], place)?;
        }
        let checked = records::read_disk(&image, 1).and_then(|disk| records::agree(&memory, &disk));
        match (reported, checked) {
            (None, Ok(())) => {}
            (Some(word), Err(error)) => assert!(format!("{error:#}").contains(word), "{error:#}"),
            (reported, checked) => panic!("{reported:?}: {checked:?}"),
        }
    }
    Ok(())
}
