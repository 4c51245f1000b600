//! The disk space of nodes, as it is printed.

use proto::v1::{NodeSpace, PrunedNode, SpaceItem};
use serde::Serialize;
use units::show_size;

use super::{TimeView, age, time};
use crate::output::{Row, printable};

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
    fn header(_wide: bool) -> Vec<&'static str> {
        vec!["NODE", "KIND", "COUNT", "SIZE", "SHARED", "FREEABLE"]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        let count = if self.count == 0 {
            String::new()
        } else {
            self.count.to_string()
        };
        let mut cells = vec![self.node.clone(), self.kind.to_owned(), count];
        cells.extend([self.size_bytes, self.shared_bytes, self.freeable_bytes].map(show_size));
        cells
    }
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
    fn header(_wide: bool) -> Vec<&'static str> {
        vec!["NODE", "KIND", "NAME", "OWN", "SHARED", "USED"]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        vec![
            self.node.clone(),
            self.kind.to_owned(),
            self.name.clone(),
            show_size(self.own_bytes),
            show_size(self.shared_bytes),
            age(self.used_at),
        ]
    }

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
    fn header(wide: bool) -> Vec<&'static str> {
        [ObjectView::header(wide), vec!["KEPT"]].concat()
    }

    fn cells(&self, wide: bool) -> Vec<String> {
        [self.object.cells(wide), vec![self.kept.clone()]].concat()
    }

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
