//! The cluster's store, as it is printed.

use proto::v1;
use serde::Serialize;
use units::{show_seconds, show_size};

use super::{TimeView, age, time};
use crate::output::printable;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct StoreView {
    /// Empty if the cluster has no store.
    location: String,
    endpoint: String,
    region: String,
    key_id: String,
    host_credentials: bool,
    read_only: bool,
    backup_every_ms: u64,
    keep_backups_ms: u64,
    files: u64,
    stored_bytes: u64,
    waiting_objects: u64,
    waiting_bytes: u64,
    backups: u32,
    last_backup_at: Option<TimeView>,
    problem: String,
    second_copies: &'static str,
    nodes: Vec<v1::StoreNode>,
}

impl From<v1::Store> for StoreView {
    fn from(store: v1::Store) -> Self {
        let second_copies = store.second_copies().word();
        let location = store.location.unwrap_or_default();

        Self {
            location: location.url,
            endpoint: location.endpoint,
            region: location.region,
            key_id: store.key_id,
            host_credentials: store.host_credentials,
            read_only: store.read_only,
            backup_every_ms: store.backup_every_ms,
            keep_backups_ms: store.keep_backups_ms,
            files: store.files,
            stored_bytes: store.stored_bytes,
            waiting_objects: store.waiting_objects,
            waiting_bytes: store.waiting_bytes,
            backups: store.backups,
            last_backup_at: time(store.last_backup_at),
            second_copies,
            nodes: store.nodes,
            problem: store.problem,
        }
    }
}

impl StoreView {
    /// The names and values for table format.
    pub fn lines(&self) -> Vec<(&'static str, String)> {
        let copies = ("copies", self.second_copies.to_owned());
        if self.location.is_empty() {
            return vec![
                ("store", "none; see `fpagent store set --help`".to_owned()),
                copies,
            ];
        }

        let mut lines = vec![
            ("store", self.location.clone()),
            ("endpoint", self.endpoint.clone()),
            ("region", self.region.clone()),
            ("access", self.access_text()),
            ("key id", self.key_id.clone()),
            (
                "files",
                format!("{} ({})", self.files, show_size(self.stored_bytes)),
            ),
            ("waiting", self.waiting_text()),
            ("backups", self.backups_text()),
            ("schedule", self.schedule_text()),
            ("problem", printable(&self.problem).into_owned()),
            copies,
        ];
        lines.retain(|(_, value)| !value.is_empty());
        lines.extend(self.nodes.iter().map(|node| ("node", node_text(node))));
        lines
    }

    fn access_text(&self) -> String {
        let mut notes = Vec::new();
        notes.extend(self.read_only.then_some("read-only after a trial restore"));
        notes.extend(
            self.host_credentials
                .then_some("with the credentials of each host"),
        );
        notes.join(", ")
    }

    fn waiting_text(&self) -> String {
        let size = show_size(self.waiting_bytes);
        match self.waiting_objects {
            0 => "nothing".to_owned(),
            1 => format!("1 image or snapshot ({size})"),
            count => format!("{count} images and snapshots ({size})"),
        }
    }

    fn backups_text(&self) -> String {
        match self.last_backup_at {
            None => "none yet".to_owned(),
            last => format!("{}, the last {} ago", self.backups, age(last)),
        }
    }

    fn schedule_text(&self) -> String {
        format!(
            "a backup every {} if the state has changed, kept for {}",
            show_seconds(self.backup_every_ms / 1000),
            show_seconds(self.keep_backups_ms / 1000)
        )
    }
}

fn node_text(node: &v1::StoreNode) -> String {
    let access = if node.problem.is_empty() {
        "reaches the store"
    } else {
        &node.problem
    };
    let mut text = format!("{}: {access}", node.node);
    if !node.last_error.is_empty() {
        text = format!("{text}; last error: {}", node.last_error);
    }
    printable(&text).into_owned()
}

/// The result of `store check` for table format.
pub fn check_lines(check: &v1::StoreCheck) -> Vec<(&'static str, String)> {
    let mut lines = vec![
        (
            "files",
            format!("{} ({})", check.files, show_size(check.bytes)),
        ),
        ("backups", check.backups.to_string()),
        ("to delete", show_size(check.unreferenced_bytes)),
        ("problems", check.problem_count.to_string()),
    ];
    lines.extend((check.repaired > 0).then(|| ("repaired", check.repaired.to_string())));
    lines.extend(
        check
            .problems
            .iter()
            .map(|problem| ("problem", printable(problem).into_owned())),
    );
    lines.extend(
        check
            .notes
            .iter()
            .map(|note| ("note", printable(note).into_owned())),
    );
    lines
}
