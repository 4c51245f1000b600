//! Leases, as they are printed.

use proto::v1;

use super::{age, until};
use crate::output::{Column, Row, column};

impl Row for v1::Lease {
    const COLUMNS: &'static [Column<Self>] = &[
        column("ID", |lease| lease.id.clone()),
        column("TTL", |lease| units::show_seconds(lease.ttl_ms / 1_000)),
        column("ENDS IN", |lease| until(lease.expires_at)),
        column("VMS", |lease| lease.vms.to_string()),
        column("AGE", |lease| age(lease.created_at)),
    ];

    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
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
