//! Defines the scenarios that are measured.

/// The load in a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Guest {
    /// Memory of the VM, in MiB.
    pub memory_mib: u32,
    /// Memory that the guest fills once after its boot, in MiB.
    pub fill_mib: u32,
    /// Memory that the guest writes continuously, in MiB per second.
    pub rate_mib: u32,
    /// True if the guest writes ten records per second to its memory, its disk (with sync) and its console.
    pub records: bool,
}

/// A scenario.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scenario {
    /// Forks VMs repeatedly, one child at a time. Deletes each child before the next fork.
    Repeated {
        guest: Guest,
        parents: u32,
        rounds: u32,
    },
    /// Creates a chain of forks of forks. At each of these depths, forks the last VM of the chain repeatedly.
    Deep {
        guest: Guest,
        depths: Vec<u32>,
        rounds: u32,
    },
    /// Forks a snapshot repeatedly, one child at a time: without preparation, from waiting processes, and from
    /// preloaded children.
    Ready { rounds: u32 },
    /// Measures work inside a fork, including sending `mib` MiB through a program.
    Inside { rounds: u32, mib: u32 },
    /// Creates many forks of a snapshot with one request: without preparation, or from preloaded children if `warm`.
    Burst { forks: u32, warm: bool, rounds: u32 },
    /// Creates many more forks at once than the host has processors.
    Many { forks: u32 },
    /// Measures reference values without the agent: a bare QEMU process with the same files, QEMU's own migration, and
    /// the prototypes.
    Yardsticks { rounds: u32 },
}

impl Scenario {
    /// Name of the scenario in the results.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Repeated { .. } => "repeated",
            Self::Deep { .. } => "deep",
            Self::Ready { .. } => "ready",
            Self::Inside { .. } => "inside",
            Self::Burst { .. } => "burst",
            Self::Many { .. } => "many",
            Self::Yardsticks { .. } => "yardstick",
        }
    }
}

/// A guest that only writes records.
pub const fn quiet(memory_mib: u32) -> Guest {
    Guest {
        memory_mib,
        fill_mib: 0,
        rate_mib: 0,
        records: true,
    }
}

/// A guest that does nothing. Used where many guests run at once, so that forks are measured and not the guests' work.
pub const IDLE: Guest = Guest {
    records: false,
    ..quiet(256)
};

/// Returns all scenarios, or a selection that takes about five minutes if `quick`.
pub fn all(quick: bool) -> Vec<Scenario> {
    let busy = Guest {
        memory_mib: 2048,
        fill_mib: 1024,
        rate_mib: 100,
        records: true,
    };
    if quick {
        return vec![
            Scenario::Yardsticks { rounds: 5 },
            Scenario::Repeated {
                guest: quiet(256),
                parents: 2,
                rounds: 10,
            },
            Scenario::Repeated {
                guest: busy,
                parents: 1,
                rounds: 4,
            },
            Scenario::Deep {
                guest: quiet(256),
                depths: vec![1, 8],
                rounds: 5,
            },
            Scenario::Ready { rounds: 10 },
            Scenario::Inside { rounds: 5, mib: 64 },
            Scenario::Burst {
                forks: 10,
                warm: false,
                rounds: 1,
            },
            Scenario::Burst {
                forks: 10,
                warm: true,
                rounds: 1,
            },
            Scenario::Burst {
                forks: 100,
                warm: false,
                rounds: 1,
            },
        ];
    }
    vec![
        Scenario::Yardsticks { rounds: 20 },
        Scenario::Repeated {
            guest: quiet(256),
            parents: 5,
            rounds: 20,
        },
        Scenario::Repeated {
            guest: quiet(2048),
            parents: 1,
            rounds: 20,
        },
        Scenario::Repeated {
            guest: quiet(8192),
            parents: 1,
            rounds: 20,
        },
        Scenario::Repeated {
            guest: Guest {
                memory_mib: 8192,
                fill_mib: 6144,
                rate_mib: 0,
                records: true,
            },
            parents: 1,
            rounds: 20,
        },
        Scenario::Repeated {
            guest: busy,
            parents: 1,
            rounds: 20,
        },
        Scenario::Repeated {
            guest: Guest {
                memory_mib: 4096,
                fill_mib: 2048,
                rate_mib: 0,
                records: true,
            },
            parents: 1,
            rounds: 5,
        },
        Scenario::Deep {
            guest: quiet(256),
            depths: vec![1, 2, 8, 32],
            rounds: 20,
        },
        // An idle guest writes little memory, so its snapshots should be small at any depth.
        Scenario::Deep {
            guest: IDLE,
            depths: vec![2, 32],
            rounds: 20,
        },
        Scenario::Ready { rounds: 30 },
        Scenario::Inside {
            rounds: 20,
            mib: 1024,
        },
        Scenario::Burst {
            forks: 10,
            warm: false,
            rounds: 3,
        },
        Scenario::Burst {
            forks: 10,
            warm: true,
            rounds: 3,
        },
        Scenario::Burst {
            forks: 100,
            warm: false,
            rounds: 3,
        },
        Scenario::Burst {
            forks: 100,
            warm: true,
            rounds: 3,
        },
        Scenario::Many { forks: 1000 },
        Scenario::Yardsticks { rounds: 20 },
    ]
}
