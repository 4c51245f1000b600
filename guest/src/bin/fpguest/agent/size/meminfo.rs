//! Reads `/proc/meminfo`.

use std::{fs, io};

/// The guest's memory, bytes.
pub struct MemInfo {
    pub total: u64,
    pub free: u64,
    /// What the kernel can drop. `MemAvailable` would leave out reserves that shrink with the memory.
    pub caches: u64,
}

impl MemInfo {
    pub fn read() -> io::Result<Self> {
        let text = fs::read_to_string("/proc/meminfo")?;
        Ok(Self {
            total: field(&text, "MemTotal:")?,
            free: field(&text, "MemFree:")?,
            caches: field(&text, "Active(file):")?
                + field(&text, "Inactive(file):")?
                + field(&text, "SReclaimable:")?,
        })
    }
}

fn field(text: &str, name: &str) -> io::Result<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    let kib = value.and_then(|value| value.split_whitespace().next()?.parse::<u64>().ok());
    kib.map(|kib| kib << 10)
        .ok_or_else(|| io::Error::other(format!("/proc/meminfo lacks {name}")))
}
