//! Reads `/proc/meminfo` and `/proc/zoneinfo`.

use std::{fs, io};

const PAGE_BYTES: u64 = 4096;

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

/// The bytes that the kernel can still get for its own data. Movable memory is only for programs.
pub fn kernel_room() -> io::Result<u64> {
    Ok(kernel_room_in(&fs::read_to_string("/proc/zoneinfo")?))
}

fn kernel_room_in(zoneinfo: &str) -> u64 {
    let zones = zoneinfo.split(", zone ").skip(1);
    let of_kernel = zones.filter(|zone| !zone.trim_start().starts_with("Movable"));
    let pages = of_kernel.map(|zone| {
        let pages = |name| number_after(zone, name).unwrap_or(0);
        let usable = pages("nr_free_pages ")
            + pages("nr_zone_inactive_file ")
            + pages("nr_zone_active_file ");
        usable.saturating_sub(pages("high "))
    });
    pages.sum::<u64>() * PAGE_BYTES
}

fn number_after(text: &str, name: &str) -> Option<u64> {
    let value = text
        .lines()
        .find_map(|line| line.trim_start().strip_prefix(name))?;
    value.split_whitespace().next()?.parse().ok()
}

fn field(text: &str, name: &str) -> io::Result<u64> {
    number_after(text, name)
        .map(|kib| kib << 10)
        .ok_or_else(|| io::Error::other(format!("/proc/meminfo lacks {name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_has_no_room_in_movable_memory_or_below_a_watermark() {
        let zone = |name, free| {
            format!(
                "Node 0, zone {name:>8}\n  pages free     {free}\n        high     10\n      nr_free_pages {free}\n      \
                 nr_zone_inactive_file 2\n      nr_zone_active_file 3\n              high:  378\n"
            )
        };
        let zoneinfo = [zone("DMA", 1), zone("DMA32", 25), zone("Movable", 9000)].concat();
        assert_eq!(kernel_room_in(&zoneinfo), 20 * PAGE_BYTES);
    }
}
