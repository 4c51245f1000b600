//! Limits on what a VM does with its disk and its network in a second.

use crate::layout::layouts;

/// The rate limits of a VM. Each is per second; 0 means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rates {
    /// Reads and writes together.
    pub disk_operations: u64,
    /// Bytes read and written together.
    pub disk_bytes: u64,
    /// Bytes in each direction.
    pub network_bytes: u64,
}

/// The [`Rates`] that a user has stated. `None` leaves a limit as it is, and 0 removes it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RateSettings {
    pub disk_operations: Option<u64>,
    pub disk_bytes: Option<u64>,
    pub network_bytes: Option<u64>,
}

impl Rates {
    /// Replaces the limits that `settings` states.
    pub fn with(self, settings: RateSettings) -> Self {
        Self {
            disk_operations: settings.disk_operations.unwrap_or(self.disk_operations),
            disk_bytes: settings.disk_bytes.unwrap_or(self.disk_bytes),
            network_bytes: settings.network_bytes.unwrap_or(self.network_bytes),
        }
    }

    /// Takes the stricter value of each limit.
    pub fn within(self, other: Self) -> Self {
        Self {
            disk_operations: stricter(self.disk_operations, other.disk_operations),
            disk_bytes: stricter(self.disk_bytes, other.disk_bytes),
            network_bytes: stricter(self.network_bytes, other.network_bytes),
        }
    }
}

fn stricter(one: u64, other: u64) -> u64 {
    match (one, other) {
        (0, limit) | (limit, 0) => limit,
        _ => one.min(other),
    }
}

impl From<RateSettings> for Rates {
    fn from(settings: RateSettings) -> Self {
        Self::default().with(settings)
    }
}

impl From<Rates> for RateSettings {
    /// States only the limits that exist.
    fn from(rates: Rates) -> Self {
        let stated = |limit: u64| (limit != 0).then_some(limit);
        Self {
            disk_operations: stated(rates.disk_operations),
            disk_bytes: stated(rates.disk_bytes),
            network_bytes: stated(rates.network_bytes),
        }
    }
}

layouts! {
    struct Rates { disk_operations, disk_bytes, network_bytes }
    struct RateSettings { disk_operations, disk_bytes, network_bytes }
}
