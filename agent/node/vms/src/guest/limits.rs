//! The rates of a guest, as far as the agent and QEMU enforce them. `vms::egress` and `vms::network` share the network's
//! limits with the egress proxy and the switch.

use domain::Rates;
use os::rate::{Bandwidth, RateLimit};
use qemu::machine::DiskRates;
use tokio::sync::watch;

/// The limits of one guest.
#[derive(Debug, Default)]
pub struct Limits {
    /// For all traffic of the guest. The agent carries that of published and forwarded ports, web addresses, and volumes.
    pub network: Bandwidth,
    /// The disk's byte rate, for both directions of all volumes.
    volumes: RateLimit,
    /// `None` until the rates are known. A process of an earlier agent keeps its limits until then.
    disk: watch::Sender<Option<DiskRates>>,
}

impl Limits {
    /// Sets all limits. Call this before the command that starts the guest.
    pub fn set(&self, rates: Rates) {
        self.set_traffic(rates);

        let disk = DiskRates {
            operations: rates.disk_operations,
            bytes: rates.disk_bytes,
        };
        self.disk
            .send_if_modified(|current| current.replace(disk) != Some(disk));
    }

    /// Sets only the limits that do not outlive the agent.
    pub fn set_traffic(&self, rates: Rates) {
        self.network.set(rates.network_bytes);
        self.volumes.set(rates.disk_bytes);
    }

    /// Subscribes to the limits that the VM's task must pass to QEMU.
    pub fn disk(&self) -> watch::Receiver<Option<DiskRates>> {
        self.disk.subscribe()
    }

    /// Waits until the guest may send `bytes` to a volume.
    pub async fn volume_from_guest(&self, bytes: usize) {
        tokio::join!(
            self.network.outbound.acquire(bytes),
            self.volumes.acquire(bytes)
        );
    }

    /// Waits until the guest may receive `bytes` from a volume.
    pub async fn volume_to_guest(&self, bytes: usize) {
        tokio::join!(
            self.network.inbound.acquire(bytes),
            self.volumes.acquire(bytes)
        );
    }
}
