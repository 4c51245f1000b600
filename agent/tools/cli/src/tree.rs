//! Builds the tree of forks from VMs and snapshots, and draws it. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::views::{snapshot::SnapshotView, vm::VmView};

/// A VM or a snapshot, with its descendants.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Branch {
    /// `vm` or `snapshot`.
    pub kind: &'static str,
    /// Id of the object.
    pub id: String,
    /// Name of the object; empty for a snapshot without a name.
    pub name: String,
    /// Owner of the object; empty if the object is deleted or hidden.
    pub owner: String,
    /// State of the object; empty if the object is deleted.
    pub state: String,
    /// Node of the VM, or nodes of the snapshot, comma-separated.
    pub node: String,
    /// True if the object is deleted and only its descendants exist.
    pub deleted: bool,
    /// True for an object of another owner that the caller may not see. All other fields are empty.
    pub hidden: bool,
    /// Bytes that a snapshot added to the disk. Absent for a VM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub added_bytes: Option<u64>,
    /// Bytes that deleting a snapshot would free. Absent for a VM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub freed_bytes: Option<u64>,
    /// The snapshots of a VM, or the VMs of a snapshot, oldest first.
    pub children: Vec<Branch>,
}

/// Number of matches that an error lists at most.
const LISTED: usize = 10;

/// Errors of the search for the tree's root.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RootError {
    /// No object has this name or id.
    #[error("there is no VM or snapshot {0:?}")]
    NotFound(String),
    /// Several objects match.
    #[error("{text:?} matches more than one VM or snapshot: {}", matches.join(", "))]
    Ambiguous {
        /// The text that the user gave.
        text: String,
        /// For each match, a text that matches only this object.
        matches: Vec<String>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Vm(String),
    Snapshot(String),
    /// The hidden parent of the object with this id. It belongs to another owner.
    Hidden(String),
}

impl Key {
    fn id(&self) -> &str {
        match self {
            Self::Vm(id) | Self::Snapshot(id) | Self::Hidden(id) => id,
        }
    }

    /// Returns a text that matches only this object.
    fn exact(&self, branch: &Branch) -> String {
        let Branch { owner, name, .. } = branch;
        match self {
            Self::Vm(_) if !owner.is_empty() && !name.is_empty() => format!("{owner}/{name}"),
            Self::Snapshot(_) if !owner.is_empty() && !name.is_empty() => {
                format!("@{owner}/{name}")
            }
            key => key.id().to_owned(),
        }
    }
}

/// The parent of each object. Roots have none.
type Parents = BTreeMap<Key, Option<Key>>;

/// All VMs and snapshots, with their ancestry.
#[derive(Debug, Default)]
pub struct Forest {
    entries: BTreeMap<Key, Branch>,
    children: BTreeMap<Key, Vec<Key>>,
    /// The VM that each snapshot was captured from.
    captured: BTreeMap<Key, Key>,
    roots: Vec<Key>,
}

impl Forest {
    /// Builds the forest. Includes deleted parents, under the names that their descendants store.
    pub fn new(vms: &[VmView], snapshots: &[SnapshotView]) -> Self {
        let mut forest = Self::default();
        let mut parents = Parents::new();
        let listed: BTreeSet<&str> = snapshots
            .iter()
            .map(|snapshot| snapshot.id.as_str())
            .collect();

        // VMs come last, because they replace the placeholders that their descendants have added.
        let reset_targets = reset_targets(vms, snapshots);
        for snapshot in snapshots {
            let origin = snapshot_key(&listed, &snapshot.parent);
            let is_reset_target = reset_targets.contains(snapshot.id.as_str());
            forest.add_snapshot(snapshot, origin, is_reset_target, &mut parents);
        }
        for vm in vms {
            if !vm.parent.is_empty() && !listed.contains(vm.snapshot.as_str()) {
                forest.add_parent_placeholder(vm, &mut parents);
            }
        }
        for vm in vms {
            forest.add_vm(vm, snapshot_key(&listed, &vm.snapshot), &mut parents);
        }

        forest.link(parents);
        forest
    }

    /// Adds a snapshot, and a placeholder for its VM. `origin` is the snapshot that this VM came from.
    fn add_snapshot(
        &mut self,
        snapshot: &SnapshotView,
        origin: Option<Key>,
        is_reset_target: bool,
        parents: &mut Parents,
    ) {
        let key = Key::Snapshot(snapshot.id.clone());
        self.entries.insert(key.clone(), snapshot_branch(snapshot));
        if snapshot.vm_hidden {
            parents.insert(key, Some(self.hide(&snapshot.id)));
            return;
        }
        // An imported snapshot has no VM.
        if snapshot.vm.is_empty() {
            parents.insert(key, None);
            return;
        }

        let vm = Key::Vm(snapshot.vm.clone());
        self.captured.insert(key.clone(), vm.clone());
        self.entries
            .insert(vm.clone(), deleted_vm(&snapshot.vm, &snapshot.vm_name));

        parents.insert(vm.clone(), origin.clone());
        parents.insert(key, if is_reset_target { origin } else { Some(vm) });
    }

    fn add_parent_placeholder(&mut self, vm: &VmView, parents: &mut Parents) {
        let parent = Key::Vm(vm.parent.clone());
        self.entries
            .entry(parent.clone())
            .or_insert_with(|| deleted_vm(&vm.parent, &vm.parent_name));
        parents.entry(parent).or_insert(None);
    }

    /// Adds a VM below the snapshot `origin`, or else below the VM that it was forked from.
    fn add_vm(&mut self, vm: &VmView, origin: Option<Key>, parents: &mut Parents) {
        let key = Key::Vm(vm.id.clone());
        self.entries.insert(key.clone(), vm_branch(vm));

        let parent = origin
            .or_else(|| (!vm.parent.is_empty()).then(|| Key::Vm(vm.parent.clone())))
            .or_else(|| vm.parent_hidden.then(|| self.hide(&vm.id)));
        parents.insert(key, parent);
    }

    /// Records the roots, and the children of each object, oldest first.
    fn link(&mut self, parents: Parents) {
        // Ids are ULIDs, so their order is the order of creation.
        let mut sorted: Vec<_> = parents.into_iter().collect();
        sorted.sort_by(|(one, _), (other, _)| one.id().cmp(other.id()));

        for (key, parent) in sorted {
            if let Some(hidden @ Key::Hidden(_)) = &parent {
                self.roots.push(hidden.clone());
            }
            match parent {
                Some(parent) => self.children.entry(parent).or_default().push(key),
                None => self.roots.push(key),
            }
        }
    }

    /// Adds a hidden parent for the object `id`.
    fn hide(&mut self, id: &str) -> Key {
        let key = Key::Hidden(id.to_owned());
        let hidden = Branch {
            hidden: true,
            deleted: false,
            ..deleted_vm("", "")
        };
        self.entries.insert(key.clone(), hidden);
        key
    }

    /// Returns the number of different owners.
    pub fn owners(&self) -> usize {
        let owners = self.entries.values().map(|branch| branch.owner.as_str());
        let owners: BTreeSet<&str> = owners.filter(|owner| !owner.is_empty()).collect();
        owners.len()
    }

    /// Returns all trees.
    pub fn whole(mut self) -> Vec<Branch> {
        let roots = std::mem::take(&mut self.roots);
        let mut trees: Vec<Branch> = roots.iter().filter_map(|root| self.take(root)).collect();
        // VMs that were reset to each other's snapshots descend from each other, in a cycle without
        // a root. Begin with the oldest one of each cycle.
        while let Some(first) = self.entries.keys().min_by_key(|key| key.id()).cloned() {
            trees.extend(self.take(&first));
        }
        trees
    }

    /// Returns the tree below one object. `text` is the name or id of a VM or a snapshot,
    /// `@SNAPSHOT`, or `VM@SNAPSHOT`; each name can also be `OWNER/NAME`. Objects of the owner
    /// `own` come first when a bare name matches several.
    pub fn below(mut self, text: &str, own: &str) -> Result<Branch, RootError> {
        let key = self.find(text, own)?;
        self.take(&key)
            .ok_or_else(|| RootError::NotFound(text.to_owned()))
    }

    /// Removes children from the maps while it descends, so that the recursion ends even if there
    /// is a cycle.
    fn take(&mut self, key: &Key) -> Option<Branch> {
        let mut branch = self.entries.remove(key)?;
        let children = self.children.remove(key).unwrap_or_default();
        branch.children = children
            .iter()
            .filter_map(|child| self.take(child))
            .collect();
        Some(branch)
    }

    fn find(&self, text: &str, own: &str) -> Result<Key, RootError> {
        if let Some((vm, snapshot)) = text.split_once('@') {
            let vm = match vm {
                "" => None,
                vm => Some(self.pick(vm, text, own, &|key| matches!(key, Key::Vm(_)))?),
            };
            return self.pick(snapshot, text, own, &|key| {
                matches!(key, Key::Snapshot(_))
                    && (vm.is_none() || self.captured.get(key) == vm.as_ref())
            });
        }
        self.pick(text, text, own, &|key| matches!(key, Key::Vm(_)))
            .or_else(|_| self.pick(text, text, own, &|_| true))
    }

    /// Finds an object by exact name, then by exact id, then by a unique prefix of the id.
    fn pick(
        &self,
        name: &str,
        text: &str,
        own: &str,
        is_candidate: &dyn Fn(&Key) -> bool,
    ) -> Result<Key, RootError> {
        if name.is_empty() {
            return Err(RootError::NotFound(text.to_owned()));
        }
        let mut candidates: Vec<_> = self
            .entries
            .iter()
            .filter(|(key, _)| !matches!(key, Key::Hidden(_)) && is_candidate(key))
            .collect();

        let mut named = candidates.clone();
        named.retain(|(_, branch)| has_name(branch, name) && !branch.deleted);
        if named.iter().any(|(_, branch)| branch.owner == own) {
            named.retain(|(_, branch)| branch.owner == own);
        }
        if !named.is_empty() {
            return only_match(&named, text);
        }

        let id = name.to_ascii_uppercase();
        if let Some((key, _)) = candidates.iter().find(|(key, _)| key.id() == id) {
            return Ok((*key).clone());
        }

        candidates.retain(|(key, _)| key.id().starts_with(&id));
        only_match(&candidates, text)
    }
}

/// Compares with `NAME` or `OWNER/NAME`.
fn has_name(branch: &Branch, name: &str) -> bool {
    match name.split_once('/') {
        Some((owner, name)) => branch.owner == owner && branch.name == name,
        None => branch.name == name,
    }
}

fn only_match(matches: &[(&Key, &Branch)], text: &str) -> Result<Key, RootError> {
    match matches {
        [] => Err(RootError::NotFound(text.to_owned())),
        [(key, _)] => Ok((*key).clone()),
        several => Err(RootError::Ambiguous {
            text: text.to_owned(),
            matches: several
                .iter()
                .take(LISTED)
                .map(|(key, branch)| key.exact(branch))
                .collect(),
        }),
    }
}

fn snapshot_key(listed: &BTreeSet<&str>, id: &str) -> Option<Key> {
    listed.contains(id).then(|| Key::Snapshot(id.to_owned()))
}

/// Returns the snapshots of VMs that were later reset to them, or to one of their descendants. Such
/// a VM is drawn below its snapshot, and the snapshot below its own parent.
fn reset_targets<'a>(vms: &'a [VmView], snapshots: &'a [SnapshotView]) -> BTreeSet<&'a str> {
    let by_id: BTreeMap<&str, &SnapshotView> = snapshots
        .iter()
        .map(|snapshot| (snapshot.id.as_str(), snapshot))
        .collect();
    let mut own = BTreeSet::new();
    for vm in vms {
        let mut next = vm.snapshot.as_str();
        let mut left = snapshots.len();
        while left > 0
            && let Some(snapshot) = by_id.get(next)
        {
            if snapshot.vm == vm.id {
                own.insert(snapshot.id.as_str());
            }
            next = snapshot.parent.as_str();
            left -= 1;
        }
    }
    own
}

fn vm_branch(vm: &VmView) -> Branch {
    Branch {
        owner: vm.owner.clone(),
        state: vm.state.to_owned(),
        node: vm.node.clone(),
        deleted: false,
        ..deleted_vm(&vm.id, &vm.name)
    }
}

fn deleted_vm(id: &str, name: &str) -> Branch {
    Branch {
        kind: "vm",
        id: id.to_owned(),
        name: name.to_owned(),
        owner: String::new(),
        state: String::new(),
        node: String::new(),
        deleted: true,
        hidden: false,
        added_bytes: None,
        freed_bytes: None,
        children: Vec::new(),
    }
}

fn snapshot_branch(snapshot: &SnapshotView) -> Branch {
    Branch {
        kind: "snapshot",
        id: snapshot.id.clone(),
        name: snapshot.name.clone(),
        owner: snapshot.owner.clone(),
        state: snapshot.state.to_owned(),
        node: snapshot.nodes.join(","),
        deleted: false,
        hidden: false,
        added_bytes: Some(snapshot.added_bytes),
        freed_bytes: Some(snapshot.freed_bytes),
        children: Vec::new(),
    }
}

/// The four pieces that lines are drawn with.
#[derive(Debug, Clone, Copy)]
pub struct LinePieces {
    branch: &'static str,
    last: &'static str,
    through: &'static str,
    nothing: &'static str,
}

impl LinePieces {
    /// Box-drawing characters.
    pub const UNICODE: Self = Self {
        branch: "├─ ",
        last: "└─ ",
        through: "│  ",
        nothing: "   ",
    };
    /// ASCII, for terminals without UTF-8.
    pub const ASCII: Self = Self {
        branch: "|- ",
        last: "`- ",
        through: "|  ",
        nothing: "   ",
    };

    /// Returns Unicode if the locale uses UTF-8, otherwise ASCII.
    pub fn for_locale() -> Self {
        let set = ["LC_ALL", "LC_CTYPE", "LANG"]
            .iter()
            .find_map(|name| std::env::var(name).ok().filter(|v| !v.is_empty()));
        let utf8 = set.is_some_and(|locale| {
            let locale = locale.to_ascii_lowercase();
            locale.contains("utf-8") || locale.contains("utf8")
        });
        if utf8 { Self::UNICODE } else { Self::ASCII }
    }
}

/// Draws trees, with one line per VM or snapshot.
pub fn draw(trees: &[Branch], strokes: LinePieces) -> String {
    let mut text = String::new();
    for tree in trees {
        text.push_str(&title(tree));
        text.push('\n');
        draw_children(tree, "", strokes, &mut text);
    }
    text
}

fn draw_children(branch: &Branch, indent: &str, strokes: LinePieces, text: &mut String) {
    let count = branch.children.len();
    for (index, child) in branch.children.iter().enumerate() {
        let (stroke, below) = if index + 1 == count {
            (strokes.last, strokes.nothing)
        } else {
            (strokes.branch, strokes.through)
        };
        text.push_str(&format!("{indent}{stroke}{}\n", title(child)));
        draw_children(child, &format!("{indent}{below}"), strokes, text);
    }
}

pub(crate) fn title(branch: &Branch) -> String {
    let name = if branch.name.is_empty() {
        &branch.id
    } else {
        &branch.name
    };
    let name: String = name.chars().filter(|c| !c.is_control()).collect();
    match branch.kind {
        _ if branch.hidden => "(hidden)".to_owned(),
        "snapshot" => format!("@{name}  {}{}", branch.state, sizes(branch)),
        _ if branch.deleted => format!("{name}  (deleted)"),
        _ => format!("{name}  {}  {}", branch.state, branch.node),
    }
}

/// Describes the sizes of a snapshot. Empty if they are unknown: agents of earlier releases report 0.
fn sizes(branch: &Branch) -> String {
    match (branch.added_bytes, branch.freed_bytes) {
        (Some(added @ 1..), Some(freed)) => {
            let [added, freed] = [added, freed].map(units::show_size);
            format!("  added {added}  frees {freed}")
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests;
