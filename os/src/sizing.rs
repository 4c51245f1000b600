//! Derives from the size of the host how much work an agent does at once. `fpagent doctor` prints the result.

use std::{sync::LazyLock, thread};

use crate::failpoint;

const MIB: u64 = 1 << 20;
/// The most memory that a guest can take in a second on one processor, bytes.
pub const FASTEST_GROWTH: u64 = 2_000_000_000;

/// The amounts of concurrent work on one host. Most have an upper limit, at which the disk, the network or a lock of
/// the kernel limits the work instead of the processors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizing {
    pub processors: usize,

    /// Operations. They also wait for the disk and the log.
    pub turns: usize,
    /// Starts and loads of QEMU processes. Each holds a thread while a zygote serves the others.
    pub starts: usize,
    /// New guests that come before all other guests.
    pub head_starts: usize,
    /// Ready forks that are being prepared.
    pub refills: usize,
    /// Threads that copy the memory of one capture. Their writes to one file take turns in the kernel.
    pub copy_threads: usize,

    /// Snapshots that are being synced or verified.
    pub syncs: usize,
    /// Merges of disk layers, and likewise early bases.
    pub merges: usize,
    /// Guests that are being paged out. With two, one is copied while the other is written to disk.
    pub page_outs: usize,
    /// Scheduled snapshots.
    pub scheduled_snapshots: usize,
    /// Idle VMs that begin to be suspended in one second.
    pub suspensions: usize,
    /// The most VMs that a drain moves, suspends or resumes.
    pub drain_steps: usize,
    /// Copies of snapshots and images to other nodes, and likewise from them.
    pub copies: usize,

    /// Requests for one file to one node. With two, the next request starts while the last answer ends.
    pub lanes: usize,
    /// Connections for files to one node. One thread encrypts all data of a connection.
    pub file_connections: usize,
    /// Parts of files that are read for other nodes.
    pub reads: usize,
    /// Threads that one export or import keeps busy.
    pub archive_threads: usize,

    /// Threads for API calls and the consensus. A single one passes a call between tasks without waking another thread.
    pub call_threads: usize,
    /// Threads for the connections that carry files and volumes between nodes.
    pub transfer_threads: usize,
    /// The most threads for system calls that block.
    pub blocking_threads: usize,
    /// Threads that forward the frames of groups.
    pub switch_threads: usize,
}

impl Sizing {
    /// The sizing for the processors that this process may use.
    pub fn here() -> &'static Self {
        static HERE: LazyLock<Sizing> = LazyLock::new(|| {
            let available = thread::available_parallelism().map_or(1, usize::from);
            Sizing::of(failpoint::host_cpus().unwrap_or(available))
        });
        &HERE
    }

    pub fn of(processors: usize) -> Self {
        let one_for = |count: usize, least, most| (processors / count).clamp(least, most);
        Self {
            processors,

            turns: (2 * processors).min(256),
            starts: (2 * processors).min(64),
            head_starts: (2 * processors).min(4).max(processors / 2),
            refills: one_for(1, 1, 16),
            copy_threads: one_for(4, 1, 4),

            syncs: one_for(8, 1, 16),
            merges: one_for(16, 1, 8),
            page_outs: one_for(8, 2, 16),
            scheduled_snapshots: one_for(8, 2, 32),
            suspensions: one_for(2, 4, 64),
            drain_steps: one_for(2, 2, 32),
            copies: one_for(8, 4, 16),

            lanes: one_for(8, 2, 8),
            file_connections: one_for(8, 1, 8),
            reads: one_for(2, 8, 64),
            archive_threads: one_for(1, 2, 8).max(one_for(8, 1, 32)),

            call_threads: one_for(16, 1, 8),
            transfer_threads: one_for(4, 1, 32),
            blocking_threads: (8 * processors).max(512),
            switch_threads: one_for(8, 1, 16),
        }
    }

    /// Returns how much memory above its reserve the host keeps free by paging guests out, bytes. `usable` is its
    /// memory without the reserve. A larger margin than all processors can fill in a tenth of a second is of no use.
    pub fn paging_margin(&self, usable: u64) -> u64 {
        let largest = (self.processors as u64 * FASTEST_GROWTH / 10).max(2048 * MIB);
        (usable / 16).clamp(128 * MIB, largest)
    }

    /// Returns how many times as long as it has computed the work on files must rest, to take only a fifth of all
    /// processors.
    pub fn rest_factor(&self) -> f64 {
        (5.0 * self.syncs as f64 / self.processors as f64 - 1.0).max(0.0)
    }

    /// Lists the amounts, each with what it counts.
    pub fn amounts(&self) -> [(usize, &'static str); 20] {
        [
            (self.turns, "operations"),
            (self.starts, "starts"),
            (self.head_starts, "head starts"),
            (self.refills, "refills"),
            (self.syncs, "syncs"),
            (self.merges, "merges"),
            (self.page_outs, "page-outs"),
            (self.scheduled_snapshots, "scheduled snapshots"),
            (self.suspensions, "suspensions a second"),
            (self.drain_steps, "steps of a drain"),
            (self.copies, "copies"),
            (self.lanes, "lanes"),
            (self.file_connections, "connections for files"),
            (self.reads, "reads for other nodes"),
            (self.copy_threads, "copy threads"),
            (self.archive_threads, "archive threads"),
            (self.call_threads, "call threads"),
            (self.transfer_threads, "transfer threads"),
            (self.switch_threads, "switch threads"),
            (self.blocking_threads, "blocking threads"),
        ]
    }
}

/// The smallest host.
impl Default for Sizing {
    fn default() -> Self {
        Self::of(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_of_384_processors_and_2_tib_does_more_of_everything() {
        let large = Sizing::of(384);
        for (small, large) in Sizing::of(2).amounts().iter().zip(large.amounts()) {
            assert!(large.0 >= 4 * small.0, "{small:?} and {large:?}");
        }

        // Guests are held at half the margin, and the pager looks every 25 ms.
        let growth_between_checks = 384 * FASTEST_GROWTH / 40;
        assert!(large.paging_margin(2 << 40) / 2 > growth_between_checks);
        assert_eq!(large.rest_factor(), 0.0);
    }

    #[test]
    fn no_host_runs_out_of_threads_or_does_less_than_a_smaller_one() {
        for processors in 1..=1024 {
            let sizing = Sizing::of(processors);
            let larger = Sizing::of(processors + 1);
            for (amount, larger) in sizing.amounts().iter().zip(larger.amounts()) {
                assert!(
                    (1..=larger.0).contains(&amount.0),
                    "{processors}: {amount:?}"
                );
            }

            // A paused guest must never wait for a thread. A capture holds two.
            let held = 2 * sizing.turns
                + sizing.starts
                + sizing.refills
                + sizing.syncs
                + sizing.page_outs
                + sizing.reads;
            assert!(held < sizing.blocking_threads, "{processors}");
        }
    }
}
