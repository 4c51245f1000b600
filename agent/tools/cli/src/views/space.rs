//! The disk space of nodes, as it is printed.

use proto::v1::{NodeSpace, PrunedNode, SpaceItem};
use serde::Serialize;
use units::show_size;

use super::{TimeView, age, time, unless_zero};
use crate::output::{Column, Row, column, printable};

/// The result of `df`.
#[derive(Debug, Default, Serialize)]
pub struct SpaceView {
    pub items: Vec<KindView>,
    /// Empty without `--verbose`.
    pub objects: Vec<KeptObjectView>,
    pub nodes: Vec<DiskView>,
}

impl SpaceView {
    pub fn add(&mut self, space: NodeSpace) {
        self.items.extend(space.kinds.iter().map(|kind| KindView {
            node: space.node.clone(),
            kind: kind.kind().word(),
            count: kind.count,
            size_bytes: kind.size_bytes,
            shared_bytes: kind.shared_bytes,
            freeable_bytes: kind.freeable_bytes,
        }));
        self.objects
            .extend(space.items.into_iter().map(|item| KeptObjectView {
                kept: item.kept.clone(),
                object: ObjectView::new(&space.node, item),
            }));
        self.nodes.push(DiskView {
            node: space.node,
            problem: space.problem,
            used_bytes: space.disk_used_bytes,
            free_bytes: space.disk_free_bytes,
            evict_above: space.evict_above,
        });
    }
}

/// The file system of a node.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DiskView {
    node: String,
    problem: String,
    used_bytes: u64,
    free_bytes: u64,
    evict_above: String,
}

impl DiskView {
    /// The line below the table. `None` if the user may not see the figures.
    pub fn text(&self) -> Option<String> {
        if !self.problem.is_empty() {
            return Some(format!(
                "{} is not shown: {}",
                self.node,
                printable(&self.problem)
            ));
        }
        let percent = (self.used_bytes * 100).checked_div(self.used_bytes + self.free_bytes)?;
        Some(format!(
            "{}: disk {percent}% full, {} free; evicts above {}",
            self.node,
            show_size(self.free_bytes),
            self.evict_above
        ))
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct KindView {
    node: String,
    kind: &'static str,
    count: u32,
    size_bytes: u64,
    shared_bytes: u64,
    freeable_bytes: u64,
}

impl Row for KindView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NODE", |kind| kind.node.clone()),
        column("KIND", |kind| kind.kind.to_owned()),
        column("COUNT", |kind| {
            unless_zero(kind.count, |count| count.to_string())
        }),
        column("SIZE", |kind| show_size(kind.size_bytes)),
        column("SHARED", |kind| show_size(kind.shared_bytes)),
        column("FREEABLE", |kind| show_size(kind.freeable_bytes)),
    ];
}

/// An object on a node.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ObjectView {
    node: String,
    kind: &'static str,
    name: String,
    owner: String,
    own_bytes: u64,
    shared_bytes: u64,
    used_at: Option<TimeView>,
}

impl ObjectView {
    fn new(node: &str, item: SpaceItem) -> Self {
        Self {
            node: node.to_owned(),
            kind: item.kind().word(),
            name: item.name,
            owner: item.owner,
            own_bytes: item.own_bytes,
            shared_bytes: item.shared_bytes,
            used_at: time(item.used_at),
        }
    }
}

impl Row for ObjectView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NODE", |object| object.node.clone()),
        column("KIND", |object| object.kind.to_owned()),
        column("NAME", |object| object.name.clone()),
        column("OWN", |object| show_size(object.own_bytes)),
        column("SHARED", |object| show_size(object.shared_bytes)),
        column("USED", |object| age(object.used_at)),
    ];

    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }
}

/// An object, and why it stays on its node.
#[derive(Debug, Serialize)]
pub struct KeptObjectView {
    #[serde(flatten)]
    object: ObjectView,
    kept: String,
}

impl Row for KeptObjectView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NODE", |row| row.object.node.clone()),
        column("KIND", |row| row.object.kind.to_owned()),
        column("NAME", |row| row.object.name.clone()),
        column("OWN", |row| show_size(row.object.own_bytes)),
        column("SHARED", |row| show_size(row.object.shared_bytes)),
        column("USED", |row| age(row.object.used_at)),
        column("KEPT", |row| row.kept.clone()),
    ];

    fn owner(&self) -> Option<&str> {
        self.object.owner()
    }
}

/// The result of `prune`.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PrunedView {
    pub items: Vec<ObjectView>,
    pub freed_bytes: u64,
    pub dry_run: bool,
    pub problems: Vec<String>,
}

impl PrunedView {
    pub fn add(&mut self, pruned: PrunedNode) {
        self.freed_bytes += pruned.freed_bytes;
        self.items.extend(
            pruned
                .items
                .into_iter()
                .map(|item| ObjectView::new(&pruned.node, item)),
        );
        if !pruned.problem.is_empty() {
            self.problems.push(format!(
                "{} was not pruned: {}",
                pruned.node, pruned.problem
            ));
        }
    }

    /// The line below the table.
    pub fn text(&self) -> String {
        if self.items.is_empty() {
            return "nothing to evict; `fpagent df --verbose` says why".to_owned();
        }
        let verb = if self.dry_run { "would free" } else { "freed" };
        format!("\n{verb} {}", show_size(self.freed_bytes))
    }
}
