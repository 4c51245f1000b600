//! Leases, as they are printed.

use proto::v1;

use super::{age, until};
use crate::output::Row;

impl Row for v1::Lease {
    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }

    fn header(_wide: bool) -> Vec<&'static str> {
        vec!["ID", "TTL", "ENDS IN", "VMS", "AGE"]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        vec![
            self.id.clone(),
            units::show_seconds(self.ttl_ms / 1_000),
            until(self.expires_at),
            self.vms.to_string(),
            age(self.created_at),
        ]
    }
}

/// Returns the text for table format.
pub fn ended_text(ended: &v1::EndLeaseResponse) -> String {
    let v1::EndLeaseResponse { vms, pending } = ended;
    match pending {
        0 => format!("ended: {vms} VMs were deleted with it"),
        pending => format!(
            "ended: {vms} VMs are deleted with it, {pending} of them when their nodes are back"
        ),
    }
}
