//! Sizes and rate limits of VMs, as they are printed.

use proto::v1::Rates;
use units::show_size;

/// Describes the processors and the memory of a VM, such as `2 CPUs, 4G`. Empty if they are not known.
pub(super) fn size_text(cpus: Option<u32>, memory_bytes: Option<u64>) -> String {
    match cpus.zip(memory_bytes) {
        None => String::new(),
        Some((1, memory)) => format!("1 CPU, {}", show_size(memory)),
        Some((cpus, memory)) => format!("{cpus} CPUs, {}", show_size(memory)),
    }
}

/// Returns `None` for the 0 with which the API marks an absent number.
pub(super) fn stated<T: Default + PartialEq>(number: T) -> Option<T> {
    (number != T::default()).then_some(number)
}

/// Describes rate limits, such as `disk 500 IOPS, network 10M/s`.
pub fn rates_text(rates: &Rates) -> String {
    let limits = [
        rates
            .disk_operations
            .map(|count| format!("disk {count} IOPS")),
        rates
            .disk_bytes
            .map(|bytes| format!("disk {}/s", show_size(bytes))),
        rates
            .network_bytes
            .map(|bytes| format!("network {}/s", show_size(bytes))),
    ];

    let limits: Vec<_> = limits.into_iter().flatten().collect();
    if limits.is_empty() {
        "none".to_owned()
    } else {
        limits.join(", ")
    }
}
