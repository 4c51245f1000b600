//! Converts rate limits.

use domain::RateSettings;
use proto::v1;

/// Reads the limits that a request states.
pub fn settings(rates: Option<v1::Rates>) -> RateSettings {
    let v1::Rates {
        disk_operations,
        disk_bytes,
        network_bytes,
    } = rates.unwrap_or_default();
    RateSettings {
        disk_operations,
        disk_bytes,
        network_bytes,
    }
}

/// Converts limits to a message. `None` if there are none.
pub fn message(settings: RateSettings) -> Option<v1::Rates> {
    let RateSettings {
        disk_operations,
        disk_bytes,
        network_bytes,
    } = settings;
    (settings != RateSettings::default()).then_some(v1::Rates {
        disk_operations,
        disk_bytes,
        network_bytes,
    })
}
