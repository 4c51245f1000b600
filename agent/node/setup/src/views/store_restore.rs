//! The backups in a store, and what a restore of one brings back.

use domain::{Actor, BackupId, ClusterId, Owned, Power, State, VolumeLocation};
use serde::Serialize;

use cli::output::{Column, Row, column};
use cli::views::{TimeView, age, time, time_text};

/// Maximum number of losses in a table.
const LISTED: usize = 30;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct StoredBackupView {
    cluster_id: String,
    id: String,
    taken_at: Option<TimeView>,
    size_bytes: u64,
}

impl StoredBackupView {
    pub fn new(cluster: ClusterId, id: BackupId, size_bytes: u64) -> Self {
        Self {
            cluster_id: cluster.to_string(),
            id: id.to_string(),
            taken_at: time(Some(common::cluster::clock::timestamp(id.time()))),
            size_bytes,
        }
    }
}

impl Row for StoredBackupView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("CLUSTER", |backup| backup.cluster_id.clone()),
        column("BACKUP", |backup| backup.id.clone()),
        column("TAKEN", |backup| time_text(backup.taken_at)),
        column("AGE", |backup| age(backup.taken_at)),
        column("SIZE", |backup| units::show_size(backup.size_bytes)),
    ];
    const MINOR: &'static [&'static str] = &["SIZE", "TAKEN"];
}

/// The result of `store restore`. The numbers count what can be used.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RebuiltView {
    backup: StoredBackupView,
    /// True if the node was created.
    pub done: bool,
    images: usize,
    /// Named snapshots, including templates.
    snapshots: usize,
    vms: usize,
    losses: Vec<Loss>,
    /// Which networks and shares are closed, and how to open them.
    closed: Vec<String>,
    /// Which settings may have changed since the backup.
    outdated: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Loss {
    kind: String,
    name: String,
    reason: &'static str,
}

impl RebuiltView {
    /// Compares the state before and after the removal of the old nodes.
    pub fn new(backup: StoredBackupView, before: &State, after: &State) -> Self {
        const INCOMPLETE: &str = "the store does not have all its files";
        let mut view = Self {
            backup,
            done: false,
            images: 0,
            snapshots: 0,
            vms: after.vms.len(),
            losses: Vec::new(),
            closed: [after.closed_networks(), before.ended_shares(after)].concat(),
            outdated: before.secret_conflicts(after, None),
        };

        for image in before.images.values() {
            if image.is_in_bucket {
                view.images += 1;
            } else {
                view.add_loss(&**image, INCOMPLETE);
            }
        }

        for snapshot in before
            .snapshots
            .values()
            .filter(|snapshot| snapshot.is_named())
        {
            if before.is_whole_in_bucket(snapshot) {
                view.snapshots += 1;
            } else {
                view.add_loss(&**snapshot, INCOMPLETE);
            }
        }

        for vm in before.vms.values() {
            let reason = match (vm.power, after.vms.get(&vm.id)) {
                (Power::Suspended, Some(restored)) if restored.source == vm.source => continue,
                (Power::Suspended, None) => INCOMPLETE,
                (_, Some(_)) => {
                    "only its latest work; it is suspended in an earlier state, whose age `fpagent vm show` prints"
                }
                (_, None) => "it was not suspended",
            };
            view.add_loss(&**vm, reason);
        }

        for volume in after.volumes.values() {
            if matches!(volume.location, VolumeLocation::Lost { .. }) {
                view.add_loss(&**volume, "it was on a node, and the store has no volumes");
            }
        }
        view
    }

    fn add_loss<T: Owned>(&mut self, object: &T, reason: &'static str) {
        self.losses.push(Loss {
            kind: T::KIND.to_string(),
            name: object.name_for(&Actor::cluster()),
            reason,
        });
    }

    /// Returns the lines for table format: a name and a value each.
    pub fn lines(&self) -> Vec<(&'static str, String)> {
        let backup = &self.backup;
        let mut lines = vec![
            ("cluster", backup.cluster_id.clone()),
            (
                "backup",
                format!("{} of {}", backup.id, time_text(backup.taken_at)),
            ),
            (
                "restores",
                format!(
                    "{} images, {} snapshots and templates, {} suspended VMs",
                    self.images, self.snapshots, self.vms
                ),
            ),
        ];

        let listed = self.losses.iter().take(LISTED);
        lines.extend(listed.map(|loss| {
            (
                "lost",
                format!("{} {}: {}", loss.kind, loss.name, loss.reason),
            )
        }));
        if self.losses.len() > LISTED {
            lines.push((
                "lost",
                format!("{} more, which -o json lists", self.losses.len() - LISTED),
            ));
        }
        lines.extend(self.closed.iter().map(|line| ("closed", line.clone())));
        lines.extend(self.outdated.iter().map(|line| ("outdated", line.clone())));
        lines
    }
}
