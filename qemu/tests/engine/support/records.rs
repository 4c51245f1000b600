//! Reads the records that a guest with `fp.pulse=all` has written: from memory, from the raw disk behind the file
//! system, and from files. Checks that each run of records is complete, and that all places agree.

use std::{
    collections::BTreeMap,
    fs::File,
    os::unix::fs::FileExt as _,
    path::Path,
    process::{Command, Output},
    time::Duration,
};

use anyhow::Context as _;
use qemu::{disk, machine::Machine, memory::MainMemory, spec};
use test_guest::{
    history::{Broken, parse_disk, verify},
    pages::{PAGE_SIZE, Scan},
    record::{RECORD_SIZE, Record},
};
use tokio::sync::broadcast;

use super::{DISK, Host};

/// Records by run, each starting with the first record of the run.
pub type Histories = BTreeMap<u64, Vec<Record>>;

/// Limit for a running guest to write its next record. The guest shares its processors with other tests, and each
/// record waits for the host's disk: during compilations a sync was seen to take a minute.
const TIMEOUT: Duration = Duration::from_secs(240);

/// Reads the records in a guest's memory. The guest must be paused.
pub fn in_memory(memory: &MainMemory) -> anyhow::Result<Histories> {
    let mut scan = Scan::default();
    let mut buffer = vec![0; 1 << 20];
    for at in (0..memory.len()).step_by(buffer.len()) {
        memory.read(at, &mut buffer)?;
        for page in buffer.as_chunks::<PAGE_SIZE>().0 {
            scan.page(page).context("memory")?;
        }
    }
    histories(&scan).context("memory")
}

fn histories(scan: &Scan) -> Result<Histories, Broken> {
    let mut all = Histories::new();
    for run in scan.runs() {
        all.insert(run, scan.records(run)?);
    }
    Ok(all)
}

/// Resumes the guest and waits until each of its writers has printed a record newer than those in `moment`.
pub async fn resume(machine: &mut Machine, moment: &Histories) -> anyhow::Result<()> {
    let console = machine.follow_console();
    machine.resume().await?;
    let newer = |newest: &BTreeMap<u64, u64>| {
        moment.iter().all(|(run, exits)| {
            let last = exits.last().map_or(0, |last| last.n);
            newest.get(run).is_some_and(|n| *n > last)
        })
    };
    printed(console, newer)
        .await
        .context("a writer did not continue")
}

/// Waits until `writers` writers of a running guest have started.
pub async fn started(machine: &Machine, writers: u32) -> anyhow::Result<()> {
    let all = |newest: &BTreeMap<u64, u64>| newest.len() == writers as usize;
    printed(machine.follow_console(), all)
        .await
        .context("a writer did not start")
}

/// Waits until the newest printed record numbers, by run, satisfy `enough`.
async fn printed(
    mut console: broadcast::Receiver<Vec<u8>>,
    enough: impl Fn(&BTreeMap<u64, u64>) -> bool,
) -> anyhow::Result<()> {
    let (mut newest, mut line) = (BTreeMap::new(), Vec::new());
    // For the error message: other output, and the number of lost chunks.
    let (mut said, mut lost) = (Vec::new(), 0);
    let wait = async {
        while !enough(&newest) {
            match console.recv().await {
                Ok(bytes) => line.extend(bytes),
                // Lost output does not matter, since only the newest record counts.
                Err(broadcast::error::RecvError::Lagged(messages)) => {
                    lost += messages;
                    line.clear();
                }
                Err(closed) => return Err(anyhow::Error::from(closed)),
            }
            while let Some(end) = line.iter().position(|byte| *byte == b'\n') {
                let text: Vec<u8> = line.drain(..=end).collect();
                let text = String::from_utf8_lossy(&text);
                match Record::from_line(&text) {
                    Some(record) => _ = newest.insert(record.run, record.n),
                    None => said.push(text.trim_end().to_owned()),
                }
            }
        }
        Ok(())
    };
    let waited = tokio::time::timeout(TIMEOUT, wait).await;
    waited.unwrap_or_else(|_| {
        let said = &said[said.len().saturating_sub(20)..];
        anyhow::bail!(
            "after {TIMEOUT:?} the newest records are {newest:?}; {lost} chunks of console output were lost; other output: {said:#?}"
        )
    })
}

/// Checks a guest that continued from `moment` and was paused again: every run must have continued without a loss.
/// Returns the records.
pub async fn continued(machine: &Machine, moment: &Histories) -> anyhow::Result<Histories> {
    let now = in_memory(&machine.main_memory().await?)?;
    follows(moment, &now)?;
    Ok(now)
}

/// Checks that `now` contains all records of `moment` and newer ones in every run.
pub fn follows(moment: &Histories, now: &Histories) -> anyhow::Result<()> {
    anyhow::ensure!(moment.keys().eq(now.keys()), "the runs have changed");
    for (run, exits) in moment {
        anyhow::ensure!(
            now[run].starts_with(exits) && now[run].len() > exits.len(),
            "run {run:016x} has {} records after {}, or its records differ",
            now[run].len(),
            exits.len()
        );
    }
    Ok(())
}

/// Records on a disk whose guest was paused when its process ended.
#[derive(Debug)]
pub struct OnDisk {
    /// In the files `/var/lib/pulse.N`.
    pub files: Histories,
    /// On the raw disk, behind the file system.
    pub raw: Histories,
}

/// Reads the records on the disk of an ended machine, and checks its file system: after a replay of the journal, which
/// every boot does first, there must be no errors.
pub fn on_disk(host: &Host, machine: &Machine) -> anyhow::Result<OnDisk> {
    let work = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let image = work.path().join("disk");
    convert(host, machine, &image)?;
    read_disk(&image, machine.record().hardware.cpus)
}

/// Converts the complete disk of a machine to a raw file.
pub fn convert(host: &Host, machine: &Machine, image: &Path) -> anyhow::Result<()> {
    let record = machine.record();
    let chain = disk::chain(
        &record.layers_with_next(),
        record.image_disk.as_deref(),
        &record.image_layers,
    );
    let source = format!("json:{}", spec::disk_chain(&chain));
    run(Command::new("qemu-img")
        .args(["convert", "-O", "raw", &source])
        .arg(image)
        .current_dir(host.engine.layout.root()))?;
    Ok(())
}

/// Reads the records on a raw disk image: see [`on_disk`].
pub fn read_disk(image: &Path, writers: u32) -> anyhow::Result<OnDisk> {
    let file = File::open(image)?;
    let mut raw = vec![0; (file.metadata()?.len() - DISK) as usize];
    file.read_exact_at(&mut raw, DISK)?;
    let raw = Scan::of(&raw)
        .and_then(|scan| histories(&scan))
        .context("the raw disk")?;

    replay(image)?;
    run(Command::new("/sbin/e2fsck").args(["-f", "-n"]).arg(image))?;
    let mut files = Histories::new();
    for writer in 0..writers {
        let file = format!("/var/lib/pulse.{writer}");
        let bytes = written(image, &file)?;
        let records =
            parse_disk(&bytes).with_context(|| format!("{file}, of {} bytes", bytes.len()))?;
        verify(&records).with_context(|| file.clone())?;
        let run = records.first().context("a writer's file is empty")?.run;
        files.insert(run, records);
    }
    Ok(OnDisk { files, raw })
}

/// Reads a file, and removes the last record if it contains only zeros.
///
/// Such a record is not an error. ext4's journal may contain the new size of a file before the appended data is on
/// disk, if the sync of another file comes between. With `data=ordered` the journal waits only for newly allocated
/// blocks, and with `dioread_nolock` a new block counts as unwritten until its data is on disk (admin-guide/ext4 of the
/// kernel). The guest was not told yet that this record is on disk, and [`agree`] allows memory to be one record ahead.
fn written(image: &Path, file: &str) -> anyhow::Result<Vec<u8>> {
    let out = image.with_extension("file");
    debugfs(image, &format!("dump {file} \"{}\"", out.display()))?;
    let mut bytes = std::fs::read(&out)?;
    if let Some((before, last)) = bytes.split_last_chunk::<RECORD_SIZE>()
        && last.iter().all(|byte| *byte == 0)
    {
        bytes.truncate(before.len());
    }
    Ok(bytes)
}

/// Runs a `debugfs` request. `debugfs` exits with success even if it cannot open the file system, so this checks its
/// output as well.
fn debugfs(image: &Path, request: &str) -> anyhow::Result<()> {
    let output = run(Command::new("/sbin/debugfs")
        .args(["-R", request])
        .arg(image))?;
    let said = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(said.lines().count() == 1, "debugfs {request}: {said}");
    Ok(())
}

/// Replays the journal of a disk's file system, as every boot does first, and repairs nothing. (`debugfs` does not open
/// a file system whose bitmaps differ from those in its journal.)
pub fn replay(image: &Path) -> anyhow::Result<()> {
    run(Command::new("/sbin/e2fsck")
        .args(["-y", "-E", "journal_only"])
        .arg(image))?;
    Ok(())
}

/// Checks that disk and memory of the same instant agree. A record is written to one place after the other, so the disk
/// may be one record behind memory.
pub fn agree(memory: &Histories, disk: &OnDisk) -> anyhow::Result<()> {
    for (place, histories) in [("files", &disk.files), ("raw disk", &disk.raw)] {
        anyhow::ensure!(
            memory.keys().eq(histories.keys()),
            "the runs on the {place} are not those in memory"
        );
        for (run, records) in histories {
            let in_memory = &memory[run];
            anyhow::ensure!(
                in_memory.starts_with(records) && in_memory.len() - records.len() <= 1,
                "run {run:016x}: {} records on the {place}, {} in memory, or the records differ",
                records.len(),
                in_memory.len()
            );
        }
    }
    Ok(())
}

/// Checks that neither a writer nor the kernel has printed an error on the console.
pub fn console_is_clean(host: &Host, name: &str) -> anyhow::Result<()> {
    let vm = qemu::names::VmName(name.into());
    let log = host.engine.layout.vm(&vm).console_log();
    let text = String::from_utf8_lossy(&std::fs::read(&log)?).into_owned();
    let complaint = |line: &&str| {
        [
            "fpguest ",
            "fptest ",
            "EXT4-fs",
            "I/O error",
            "Oops",
            "BUG:",
            "Kernel panic",
        ]
        .iter()
        .any(|word| line.contains(word))
    };
    match text.lines().find(complaint) {
        Some(line) => anyhow::bail!("{name} printed {line:?}"),
        None => Ok(()),
    }
}

fn run(command: &mut Command) -> anyhow::Result<Output> {
    let output = command.output()?;
    anyhow::ensure!(output.status.success(), "{command:?}: {output:?}");
    Ok(output)
}
