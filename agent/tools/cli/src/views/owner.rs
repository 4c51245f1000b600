//! Sharing of objects, and the usage and quotas of owners.

use proto::v1;
use serde::Serialize;

use super::{cell, resources::rates_text};
use crate::output::{Column, Row, column};

/// Returns the text for table format.
pub fn sharing_text(sharing: &v1::Sharing) -> String {
    format!("shared with {}", owners_text(sharing))
}

pub(super) fn owners_text(sharing: &v1::Sharing) -> String {
    match (sharing.everyone, sharing.owners.as_slice()) {
        (true, _) => "everyone".to_owned(),
        (false, []) => "nobody".to_owned(),
        (false, owners) => owners.join(", "),
    }
}

/// The usage and the quota of an owner.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct QuotaView {
    pub owner: String,
    pub used: v1::Usage,
    pub quota: v1::Quota,
}

impl From<v1::OwnerQuota> for QuotaView {
    fn from(quota: v1::OwnerQuota) -> Self {
        Self {
            owner: quota.owner,
            used: quota.used.unwrap_or_default(),
            quota: quota.quota.unwrap_or_default(),
        }
    }
}

impl Row for QuotaView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("OWNER", |row| row.owner.clone()),
        column("VMS", |row| count_cell(row.used.vms, row.quota.vms)),
        column("CPUS", |row| count_cell(row.used.cpus, row.quota.cpus)),
        column("MEMORY", |row| {
            size_cell(row.used.memory_bytes, row.quota.memory_bytes)
        }),
        column("DISK", |row| {
            size_cell(row.used.disk_bytes, row.quota.disk_bytes)
        }),
        column("SNAPSHOTS", |row| {
            count_cell(row.used.snapshots, row.quota.snapshots)
        }),
        column("IMAGES", |row| {
            count_cell(row.used.images, row.quota.images)
        }),
        column("SNAPSHOT SPACE", |row| {
            size_cell(row.used.snapshot_bytes, row.quota.snapshot_bytes)
        }),
        column("IMAGE SPACE", |row| {
            size_cell(row.used.image_bytes, row.quota.image_bytes)
        }),
        column("VOLUMES", |row| {
            count_cell(row.used.volumes, row.quota.volumes)
        }),
        column("VOLUME SPACE", |row| {
            size_cell(row.used.volume_bytes, row.quota.volume_bytes)
        }),
        column("RATES", |row| cell(&row.quota.rates, rates_text)),
    ];
}

fn count_cell(used: u64, allowed: Option<u64>) -> String {
    usage_cell(used, allowed, |count| count.to_string())
}

fn size_cell(used: u64, allowed: Option<u64>) -> String {
    usage_cell(used, allowed, units::show_size)
}

fn usage_cell(used: u64, allowed: Option<u64>, show: fn(u64) -> String) -> String {
    let used = show(used);
    match allowed {
        Some(allowed) => format!("{used} of {}", show(allowed)),
        None => used,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_says_what_is_used_of_what_is_allowed() {
        let view = QuotaView::from(v1::OwnerQuota {
            owner: "ann".into(),
            quota: Some(v1::Quota {
                vms: Some(3),
                memory_bytes: Some(1 << 30),
                snapshot_bytes: Some(2 << 30),
                volume_bytes: Some(4 << 30),
                rates: Some(v1::Rates {
                    network_bytes: Some(1 << 20),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            used: Some(v1::Usage {
                vms: 2,
                memory_bytes: 512 << 20,
                images: 1,
                snapshot_bytes: 48 << 20,
                ..Default::default()
            }),
        });
        assert_eq!(
            view.cells(false),
            [
                "ann",
                "2 of 3",
                "0",
                "512M of 1G",
                "0",
                "0",
                "1",
                "48M of 2G",
                "0",
                "0",
                "0 of 4G",
                "network 1M/s",
            ]
        );
        assert_eq!(QuotaView::header(false).len(), 12);
        let json = serde_json::to_value(&view).unwrap();
        assert_eq!(json["quota"]["cpus"], serde_json::Value::Null);
        assert_eq!(json["used"]["vms"], 2);
    }
}
