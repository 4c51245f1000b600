//! Admission of new work on this host. Compares a safe estimate of the required memory and disk space with the free
//! amounts minus the reserves. Refused work has not started.
//!
//! Work that is admitted at the same time is not added up: the reserves cover that. The planner, which assigns VMs to
//! nodes, uses the same estimates (`domain::memory_of_boot` and `memory_of_fork`). The check here has the final
//! say.

use std::io;

use domain::{Room, memory_of_boot};
use proto::Cause;

use super::{Host, Reserves};

/// The requirements of a piece of work, bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Need {
    /// Memory that cannot be evicted.
    pub memory: u64,
    /// Disk space.
    pub disk: u64,
}

/// Returns the requirements of a boot: the guest will eventually use all of its memory.
pub fn boot(memory_bytes: u64) -> Need {
    Need {
        memory: memory_of_boot(memory_bytes),
        disk: 0,
    }
}

/// The reason why new work is refused on this host. The first word of some messages is read by clients and other nodes:
/// see [`Cause`].
#[derive(Debug, thiserror::Error)]
pub enum NoRoom {
    /// The host's processes wait for memory.
    #[error(
        "{}memory is short on node {}: new VMs and forks are refused until memory is free again",
        Cause::NoMemory,
        .0
    )]
    Pressure(String),
    /// Too little memory is free.
    #[error("{}about {} MiB of memory are needed; {}", Cause::NoMemory, .0.needed, .0)]
    Memory(Shortfall),
    /// Too little disk space is free.
    #[error("{}about {} MiB of disk are needed; {}", Cause::NoDisk, .0.needed, .0)]
    Disk(Shortfall),
    /// The free amount cannot be read.
    #[error("free {what} cannot be read")]
    Unseen {
        /// What was to be read.
        what: &'static str,
        #[source]
        source: io::Error,
    },
}

/// The amounts of a refusal, in MiB.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{free} MiB are free, of which {kept} MiB are kept back (node {node})")]
pub struct Shortfall {
    needed: u64,
    free: u64,
    kept: u64,
    node: String,
}

/// Returns an error if `need` exceeds the free amounts minus the reserves. `node` is the name of this node.
fn check(need: Need, free: Need, reserves: Reserves, node: &str) -> Result<(), NoRoom> {
    if let Some(shortfall) = shortfall(need.memory, free.memory, reserves.memory, node) {
        return Err(NoRoom::Memory(shortfall));
    }
    if let Some(shortfall) = shortfall(need.disk, free.disk, reserves.disk, node) {
        return Err(NoRoom::Disk(shortfall));
    }
    Ok(())
}

/// Returns the amounts of a refusal, or `None` if `needed` fits. The arguments are in bytes.
fn shortfall(needed: u64, free: u64, reserve: u64, node: &str) -> Option<Shortfall> {
    let is_refused = needed > 0 && free < needed.saturating_add(reserve);
    is_refused.then(|| Shortfall {
        needed: needed.div_ceil(1 << 20),
        free: free >> 20,
        kept: reserve.div_ceil(1 << 20),
        node: node.to_owned(),
    })
}

fn usable_mib(free: u64, reserve: u64) -> u32 {
    u32::try_from(free.saturating_sub(reserve) >> 20).unwrap_or(u32::MAX)
}

fn unseen(what: &'static str) -> impl FnOnce(io::Error) -> NoRoom {
    move |source| NoRoom::Unseen { what, source }
}

impl Host {
    /// Returns the free memory and disk space for the planner. `None` if they cannot be read.
    pub fn room(&self) -> Option<Room> {
        self.read_room()
            .inspect_err(
                |error| tracing::debug!(%error, "the free memory or disk space cannot be read"),
            )
            .ok()
    }

    fn read_room(&self) -> io::Result<Room> {
        let memory = self.memory_budget()?.available;
        let memory_mib = if self.density.is_short() || self.density.is_overcommitted() {
            0
        } else {
            usable_mib(memory, self.reserves.memory)
        };
        Ok(Room {
            memory_mib,
            disk_mib: usable_mib(self.free_bytes()?, self.reserves.disk),
        })
    }

    /// Returns an error if the host lacks memory or disk space for the work.
    pub fn admit(&self, need: Need) -> Result<(), NoRoom> {
        if need.memory > 0 && self.density.is_short() {
            return Err(NoRoom::Pressure(self.name.clone()));
        }

        let free = Need {
            memory: self.memory_budget().map_err(unseen("memory"))?.available,
            disk: self.free_bytes().map_err(unseen("disk space"))?,
        };
        check(need, free, self.reserves, &self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_does_not_fit_beside_the_reserves_is_refused() {
        let reserves = Reserves {
            memory: 10 << 20,
            disk: 20 << 20,
        };
        let of = |memory: u64, disk: u64| Need {
            memory: memory << 20,
            disk: disk << 20,
        };
        assert!(check(of(90, 80), of(100, 100), reserves, "n").is_ok());
        let memory = check(of(91, 0), of(100, 100), reserves, "n")
            .unwrap_err()
            .to_string();
        assert_eq!(Cause::of(&memory), Some(Cause::NoMemory), "{memory}");
        let disk = check(of(1, 81), of(100, 100), reserves, "n")
            .unwrap_err()
            .to_string();
        assert_eq!(Cause::of(&disk), Some(Cause::NoDisk), "{disk}");
        // Work that needs no memory is admitted without free memory. The same applies to disk space.
        assert!(check(of(0, 1), of(0, 100), reserves, "n").is_ok());
        assert!(check(of(1, 0), of(100, 0), reserves, "n").is_ok());
    }
}
