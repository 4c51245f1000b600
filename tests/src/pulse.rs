//! Reads and verifies the records that a guest with `fp.pulse` writes to its memory and its disk.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::Path,
    process::Command,
};

use anyhow::Context as _;
use qemu::{disk, layout::Layout, names::VmName, record::VmRecord, spec};
use serde_json::Value;
use test_guest::{
    history::{parse_disk, verify},
    pages::{PAGE_SIZE, Page, Scan},
    record::Record,
};

/// Finds a guest's memory in `/proc/PID/maps`: `size` bytes of adjacent writable mappings before QEMU's guard page.
fn start_of_memory(maps: &str, size: u64) -> Option<u64> {
    let (mut writable, mut end) = (0, 0);
    for line in maps.lines() {
        let (range, rights) = line.split_once(' ')?;
        let (from, to) = range.split_once('-')?;
        let (from, to) = (
            u64::from_str_radix(from, 16).ok()?,
            u64::from_str_radix(to, 16).ok()?,
        );
        if from != end {
            writable = 0;
        }
        if rights.starts_with("---") && writable >= size {
            return Some(from - size);
        }
        writable = if rights.starts_with("rw-") {
            writable + (to - from)
        } else {
            0
        };
        end = to;
    }
    None
}

/// Passes a VM's memory to `take`, one MiB at a time. The VM must be paused.
fn read_memory(
    vm: &Value,
    mut take: impl FnMut(&[u8]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let pid = vm["pid"]
        .as_u64()
        .filter(|pid| *pid > 0)
        .context("the VM has no process")?;
    let size = vm["memoryBytes"].as_u64().context("no size")?;
    let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
    let start = start_of_memory(&maps, size).context("the process has no memory of this size")?;
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    let mut buffer = vec![0; 1 << 20];
    for at in (0..size).step_by(buffer.len()) {
        memory.read_exact_at(&mut buffer, start + at)?;
        take(&buffer)?;
    }
    Ok(())
}

/// Returns the CRC-32 of a VM's whole memory. The VM must be paused.
pub fn memory_sum(vm: &Value) -> anyhow::Result<u32> {
    let mut sum = crc32fast::Hasher::new();
    read_memory(vm, |bytes| {
        sum.update(bytes);
        Ok(())
    })?;
    Ok(sum.finalize())
}

/// Collects all records in a VM's memory. The VM must be paused.
fn scan(vm: &Value) -> anyhow::Result<Scan> {
    let mut scan = Scan::default();
    read_memory(vm, |bytes| {
        for page in bytes.as_chunks::<PAGE_SIZE>().0 {
            scan.page(page)
                .map_err(|broken| anyhow::anyhow!("memory: {broken:?}"))?;
        }
        Ok(())
    })?;
    Ok(scan)
}

/// Returns the verified records in a VM's memory, one list for each boot of the guest. Records of earlier boots may
/// remain, because memory is not cleared between boots. Fails if a record is missing, repeated, torn or from another
/// guest. The VM must be paused.
pub fn in_memory(vm: &Value) -> anyhow::Result<Vec<Vec<Record>>> {
    let scan = scan(vm)?;
    let runs: Vec<u64> = scan.runs().collect();
    let records = |run| {
        scan.records(run)
            .map_err(|broken| anyhow::anyhow!("memory: {broken:?}"))
    };
    let all = runs
        .into_iter()
        .map(records)
        .collect::<anyhow::Result<Vec<_>>>()?;
    Ok(all
        .into_iter()
        .filter(|records| !records.is_empty())
        .collect())
}

/// Returns the verified records of the last boot from a VM's disk. The VM's process must have ended.
pub fn on_disk(data: &Path, vm: &Value) -> anyhow::Result<Vec<Record>> {
    let id = vm["id"].as_str().context("no id")?;
    let work = tempfile::tempdir()?;
    let layout = Layout::create(data, None)?;
    let record =
        VmRecord::load(&layout.vm(&VmName(id.to_owned())))?.context("the VM has no record")?;
    let chain = disk::chain(
        &record.layers_with_next(),
        record.image_disk.as_deref(),
        &record.image_layers,
    );
    let source = format!("json:{}", spec::disk_chain(&chain));
    let (raw, file) = (work.path().join("disk.raw"), work.path().join("pulse"));
    let convert = Command::new("qemu-img")
        .args(["convert", "-O", "raw", &source])
        .arg(&raw)
        .current_dir(data)
        .output()?;
    anyhow::ensure!(
        convert.status.success(),
        "{}",
        String::from_utf8_lossy(&convert.stderr)
    );
    let mut first = [0; PAGE_SIZE];
    File::open(&raw)?.read_exact_at(&mut first, 0)?;
    // The minimal guest writes pages of records in place of a file system. Each boot begins with the first page.
    if let Some(page) = Page::decode(&first) {
        let records = Scan::of(&fs::read(&raw)?).and_then(|scan| scan.records(page.run));
        return records.map_err(|broken| anyhow::anyhow!("disk: {broken:?}"));
    }
    // Replays the journal, as a boot does, without repairing anything.
    let replay = Command::new("/sbin/e2fsck")
        .args(["-y", "-E", "journal_only"])
        .arg(&raw)
        .output()?;
    anyhow::ensure!(replay.status.success(), "{replay:?}");
    let fsck = Command::new("/sbin/e2fsck")
        .args(["-f", "-n"])
        .arg(&raw)
        .output()?;
    anyhow::ensure!(fsck.status.success(), "{fsck:?}");
    let request = format!("dump /var/lib/pulse \"{}\"", file.display());
    let dump = Command::new("/sbin/debugfs")
        .args(["-R", &request])
        .arg(&raw)
        .output()?;
    // `debugfs` exits with 0 even if the file does not exist.
    anyhow::ensure!(dump.status.success() && file.exists(), "{dump:?}");
    let records =
        parse_disk(&fs::read(&file)?).map_err(|broken| anyhow::anyhow!("disk: {broken:?}"))?;
    let run = records
        .last()
        .context("there are no records on the disk")?
        .run;
    let last: Vec<Record> = records
        .into_iter()
        .filter(|record| record.run == run)
        .collect();
    verify(&last).map_err(|broken| anyhow::anyhow!("disk: {broken:?}"))?;
    Ok(last)
}
