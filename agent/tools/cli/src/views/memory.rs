//! The memory of a host, as it is printed.

use proto::v1;
use serde::Serialize;
use units::show_size;

/// The memory of a host.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HostMemoryView {
    pub total_bytes: u64,
    pub available_bytes: u64,
    pub pressure: &'static str,
    pub guests: v1::MemoryUse,
    pub processes: u32,
    pub merging: v1::MemoryMerging,
}

impl From<v1::HostMemory> for HostMemoryView {
    fn from(memory: v1::HostMemory) -> Self {
        let pressure = memory.pressure().word();
        Self {
            total_bytes: memory.total_bytes,
            available_bytes: memory.available_bytes,
            pressure,
            guests: memory.guests.unwrap_or_default(),
            processes: memory.processes,
            merging: memory.merging.unwrap_or_default(),
        }
    }
}

impl HostMemoryView {
    /// Returns the lines for table format: a name and a value each.
    pub fn lines(&self) -> Vec<(&'static str, String)> {
        let guests = &self.guests;
        let saved = match u64::try_from(guests.merge_profit_bytes) {
            Ok(saved) => format!("{} saved", show_size(saved)),
            Err(_) => format!(
                "costs {} more than it saves",
                show_size(guests.merge_profit_bytes.unsigned_abs())
            ),
        };
        let merging = match self.merging.setting.as_str() {
            "off" => "off".to_owned(),
            setting => format!(
                "{setting}: {saved}, {:.1}% of a CPU; {}",
                self.merging.scanner_percent, self.merging.reason
            ),
        };
        vec![
            (
                "memory",
                format!(
                    "{} of {} available, pressure {}",
                    show_size(self.available_bytes),
                    show_size(self.total_bytes),
                    self.pressure
                ),
            ),
            (
                "guests",
                format!(
                    "{} processes with {} of their own, {} shared",
                    self.processes,
                    show_size(guests.private_bytes),
                    show_size(guests.shared_bytes)
                ),
            ),
            ("merging", merging),
        ]
    }
}
