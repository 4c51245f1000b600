//! Compares the memory of two guests.

use std::collections::BTreeSet;

use qemu::{hardware::Accelerator, machine::Machine, stream::Block};

use super::ACCELERATOR;

/// Returns whether two copies of a page differ only in KVM's clocks.
///
/// KVM itself writes to this memory, separately for each machine, when the clock is set or stopped. Linux keeps the
/// clocks in a section of their own, which starts at a multiple of 2 MiB. The section contains one `struct
/// pvclock_vcpu_time_info` per processor, in slots of 64 bytes, and one `struct pvclock_wall_clock`.
fn are_clocks(page: usize, a: &[u8], b: &[u8]) -> bool {
    const SLOT: usize = 64;
    const CLOCK: usize = 32;
    const WALL_CLOCK: usize = 12;
    if *ACCELERATOR != Accelerator::Kvm || !page.is_multiple_of(512) {
        return false;
    }
    // The structure has padding after its version and at its end, and a multiplier that is never 0.
    let is_clock =
        |slot: &[u8]| slot[4..8] == [0; 4] && slot[24..28] != [0; 4] && slot[30..CLOCK] == [0; 2];
    let slots = a.chunks(SLOT).zip(b.chunks(SLOT));
    let mut others = slots.filter(|(one, other)| {
        let are_two = is_clock(one) && is_clock(other) && one[CLOCK..] == other[CLOCK..];
        one != other && !are_two
    });
    // The wall clock exists once, so at most one other slot may differ.
    let wall = others.next();
    others.next().is_none()
        && wall.is_none_or(|(one, other)| {
            let differs = |at: &usize| one[*at] != other[*at];
            let first = (0..SLOT).find(differs).unwrap_or(0);
            let last = (0..SLOT).rfind(differs).unwrap_or(0);
            last - first < WALL_CLOCK
        })
}

/// Returns the pages of main memory in which two machines differ. Both must be paused.
pub async fn compare(a: &mut Machine, b: &mut Machine) -> anyhow::Result<Vec<u32>> {
    assert!(!a.is_running().await? && !b.is_running().await?);
    let (left, right) = (a.main_memory().await?, b.main_memory().await?);
    anyhow::ensure!(left.len() == right.len());
    let mut wrong = Vec::new();
    let (mut one, mut other) = (vec![0; 1 << 20], vec![0; 1 << 20]);
    for at in (0..left.len()).step_by(1 << 20) {
        left.read(at, &mut one)?;
        right.read(at, &mut other)?;
        for (i, (x, y)) in one.chunks(4096).zip(other.chunks(4096)).enumerate() {
            let page = at as usize / 4096 + i;
            if x != y && !are_clocks(page, x, y) {
                wrong.push(page as u32);
            }
        }
    }
    Ok(wrong)
}

/// Returns the names of the firmware blocks in which two machines differ. Both must be paused.
pub async fn compare_firmware(a: &Machine, b: &Machine) -> anyhow::Result<Vec<String>> {
    let left = a.main_memory().await?.firmware()?;
    let right = b.main_memory().await?.firmware()?;
    let names = |blocks: &[(Block, Vec<u8>)]| -> BTreeSet<String> {
        blocks.iter().map(|(block, _)| block.name.clone()).collect()
    };
    anyhow::ensure!(!left.is_empty(), "the machine has no firmware");
    let all = names(&left)
        .union(&names(&right))
        .cloned()
        .collect::<Vec<_>>();
    let find = |blocks: &[(Block, Vec<u8>)], name: &str| {
        blocks
            .iter()
            .find(|(block, _)| block.name == name)
            .map(|(_, bytes)| bytes.clone())
    };
    Ok(all
        .into_iter()
        .filter(|name| find(&left, name) != find(&right, name))
        .collect())
}
