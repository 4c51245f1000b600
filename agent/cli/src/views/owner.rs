//! Sharing of objects, and the usage and quotas of owners.

use proto::v1;
use serde::Serialize;

use crate::output::Row;

/// The owners that an object is shared with.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SharingView {
    pub everyone: bool,
    pub owners: Vec<String>,
}

impl From<v1::Sharing> for SharingView {
    fn from(sharing: v1::Sharing) -> Self {
        Self {
            everyone: sharing.everyone,
            owners: sharing.owners,
        }
    }
}

impl SharingView {
    /// Returns the text for table format.
    pub fn text(&self) -> String {
        match (self.everyone, self.owners.as_slice()) {
            (true, _) => "shared with everyone".to_owned(),
            (false, []) => "shared with nobody".to_owned(),
            (false, owners) => format!("shared with {}", owners.join(", ")),
        }
    }
}

/// An amount of each resource. In a quota, `null` means no limit.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AmountsView {
    pub vms: Option<u64>,
    pub cpus: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub disk_bytes: Option<u64>,
    pub snapshots: Option<u64>,
    pub images: Option<u64>,
    pub snapshot_bytes: Option<u64>,
}

impl From<v1::Quota> for AmountsView {
    fn from(quota: v1::Quota) -> Self {
        Self {
            vms: quota.vms,
            cpus: quota.cpus,
            memory_bytes: quota.memory_bytes,
            disk_bytes: quota.disk_bytes,
            snapshots: quota.snapshots,
            images: quota.images,
            snapshot_bytes: quota.snapshot_bytes,
        }
    }
}

impl From<v1::Usage> for AmountsView {
    fn from(used: v1::Usage) -> Self {
        Self {
            vms: Some(used.vms),
            cpus: Some(used.cpus),
            memory_bytes: Some(used.memory_bytes),
            disk_bytes: Some(used.disk_bytes),
            snapshots: Some(used.snapshots),
            images: Some(used.images),
            snapshot_bytes: Some(used.snapshot_bytes),
        }
    }
}

/// The usage and the quota of an owner.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct QuotaView {
    pub owner: String,
    pub used: AmountsView,
    pub quota: AmountsView,
}

impl From<v1::OwnerQuota> for QuotaView {
    fn from(quota: v1::OwnerQuota) -> Self {
        Self {
            owner: quota.owner,
            used: quota.used.unwrap_or_default().into(),
            quota: quota.quota.unwrap_or_default().into(),
        }
    }
}

impl Row for QuotaView {
    fn header(_wide: bool) -> Vec<&'static str> {
        vec![
            "OWNER",
            "VMS",
            "CPUS",
            "MEMORY",
            "DISK",
            "SNAPSHOTS",
            "IMAGES",
            "SNAPSHOT SPACE",
        ]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        let Self { owner, used, quota } = self;
        vec![
            owner.clone(),
            count_cell(used.vms, quota.vms),
            count_cell(used.cpus, quota.cpus),
            size_cell(used.memory_bytes, quota.memory_bytes),
            size_cell(used.disk_bytes, quota.disk_bytes),
            count_cell(used.snapshots, quota.snapshots),
            count_cell(used.images, quota.images),
            size_cell(used.snapshot_bytes, quota.snapshot_bytes),
        ]
    }
}

fn count_cell(used: Option<u64>, allowed: Option<u64>) -> String {
    usage_cell(used, allowed, |count| count.to_string())
}

fn size_cell(used: Option<u64>, allowed: Option<u64>) -> String {
    usage_cell(used, allowed, units::show_size)
}

fn usage_cell(used: Option<u64>, allowed: Option<u64>, show: fn(u64) -> String) -> String {
    let used = show(used.unwrap_or_default());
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
                "48M of 2G"
            ]
        );
        assert_eq!(QuotaView::header(false).len(), 8);
        let json = serde_json::to_value(&view).unwrap();
        assert_eq!(json["quota"]["cpus"], serde_json::Value::Null);
        assert_eq!(json["used"]["vms"], 2);
    }
}
