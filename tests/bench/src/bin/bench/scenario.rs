//! Defines the scenarios that are measured.

/// The load in a guest of 256 MiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guest {
    /// Does nothing. Used where many guests run at once, so that forks are measured and not the guests' work.
    Idle,
    /// Writes ten records per second to its memory, its disk (with sync) and its console.
    Recording,
}

/// A scenario.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scenario {
    /// The single forks of `fpagent bench`. The busy guest fills `fill_mib`.
    Repeated {
        memory_mib: u32,
        fill_mib: u32,
        rounds: u32,
    },
    /// The many forks at once of `fpagent bench`.
    Burst { forks: u32 },
    /// Creates a chain of forks of forks. At each of these depths, forks the last VM of the chain repeatedly.
    Deep {
        guest: Guest,
        depths: Vec<u32>,
        rounds: u32,
    },
    /// Forks a snapshot repeatedly, one child at a time: without preparation, with a spare zygote, and from
    /// preloaded children. Also takes `burst` preloaded children at once.
    Ready { rounds: u32, burst: u32 },
    /// Measures work inside a fork, including sending `mib` MiB through a program.
    Inside { rounds: u32, mib: u32 },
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

/// Returns all scenarios, or a selection that takes about five minutes if `quick`.
pub fn all(quick: bool) -> Vec<Scenario> {
    if quick {
        return vec![
            Scenario::Yardsticks { rounds: 5 },
            Scenario::Repeated {
                memory_mib: 2048,
                fill_mib: 1024,
                rounds: 5,
            },
            Scenario::Deep {
                guest: Guest::Recording,
                depths: vec![1, 8],
                rounds: 5,
            },
            Scenario::Ready {
                rounds: 10,
                burst: 10,
            },
            Scenario::Inside { rounds: 5, mib: 64 },
            Scenario::Burst { forks: 100 },
        ];
    }

    vec![
        Scenario::Yardsticks { rounds: 20 },
        Scenario::Repeated {
            memory_mib: 256,
            fill_mib: 64,
            rounds: 100,
        },
        Scenario::Repeated {
            memory_mib: 2048,
            fill_mib: 1024,
            rounds: 20,
        },
        Scenario::Repeated {
            memory_mib: 8192,
            fill_mib: 6144,
            rounds: 20,
        },
        Scenario::Deep {
            guest: Guest::Recording,
            depths: vec![1, 2, 8, 32],
            rounds: 20,
        },
        // An idle guest writes little memory, so its snapshots should be small at any depth.
        Scenario::Deep {
            guest: Guest::Idle,
            depths: vec![2, 32],
            rounds: 20,
        },
        Scenario::Ready {
            rounds: 30,
            burst: 100,
        },
        Scenario::Inside {
            rounds: 20,
            mib: 1024,
        },
        Scenario::Burst { forks: 10 },
        Scenario::Burst { forks: 100 },
        Scenario::Many { forks: 1000 },
        Scenario::Yardsticks { rounds: 20 },
    ]
}
