//! Decides what each path becomes. Pure.
//!
//! As in Git, files and links are merged path by path ([`Entry::merge_leaf`]), without a search for renames. Directories
//! follow from that ([`settle_directories`]): one exists if the three ways say so, or if anything is left in it.

use std::collections::BTreeMap;

use proto::v1::OnConflict;
use tree::{Kind, Node, names};

pub type Entries = BTreeMap<Vec<u8>, Entry>;

/// The versions of one path.
#[derive(Debug, Default)]
pub struct Entry {
    pub base: Node,
    pub target: Node,
    pub source: Node,
    /// What the base's fork has. Earlier applies replace `base`.
    pub true_base: Node,
    /// The number of names in the target's directory. Known only if the source has removed that directory.
    pub target_names: usize,
    /// What the target is to have.
    pub result: Node,
    /// The content of `result`, if it is neither side's.
    pub merged: Option<Vec<u8>>,
    pub conflict: Option<Conflict>,
    /// What the source really has, if that must not be applied. `source` is then like the base.
    pub left_out: Option<Node>,
    /// True if the source's change stays out, and so must be offered again by the next apply.
    pub is_withheld: bool,
    /// True if the user's preference for the target has dropped a change of the source.
    pub is_overruled: bool,
    /// True if the user's preference for the source has dropped a change of the target.
    pub discards_target: bool,
    /// True if the source seems to have dropped a change that it had received from the target.
    pub may_drop_work: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Conflict {
    Lines,
    Unmergeable,
    Permissions,
    DeletedInTarget,
    DeletedInSource,
    Kinds,
    FileAndDirectory,
    Case,
    Dropped,
    Edited,
    Markers,
    Owner,
    Replaced,
    Moved,
    Mount,
}

impl Conflict {
    pub fn reason(self) -> &'static str {
        match self {
            Self::Lines => "both have changed the same lines",
            Self::Unmergeable => {
                "both have changed it, and it is a link, binary, or larger than 4 MiB"
            }
            Self::Permissions => "both have added it, and only one as executable",
            Self::DeletedInTarget => "the source has changed it, and the target does not have it",
            Self::DeletedInSource => "the source has deleted it, and the target has changed it",
            Self::Kinds => "both have changed it, and it has different types",
            Self::FileAndDirectory => {
                "one side needs a directory here, and the other has a file or a link"
            }
            Self::Case => {
                "the target's file system takes this name for another one in its directory"
            }
            Self::Dropped => {
                "the source has reverted or discarded a change that it had from the target"
            }
            Self::Edited => "it was edited during the apply: repeat the command",
            Self::Markers => "it still has the conflict markers of an earlier apply",
            Self::Owner => {
                "its owner or group has changed, and the permissions would be for someone else"
            }
            Self::Replaced => {
                "the source has replaced it with a link or a special file that cannot be applied"
            }
            Self::Moved => {
                "the source has moved it, or a file in it, to a path that is not applied"
            }
            Self::Mount => "a mount hides its files in the source or in the base",
        }
    }
}

/// The rules for all paths of an apply.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    pub on_conflict: OnConflict,
    /// The permissions that the source can add.
    pub granted: u32,
    /// True if the numbers of users and groups mean the same on both sides.
    pub carries_owners: bool,
}

impl Rules {
    /// For a conflict that only a preference for the target can settle.
    pub fn unless_overruled(self, conflict: Conflict) -> Option<Conflict> {
        (self.on_conflict != OnConflict::Target).then_some(conflict)
    }
}

impl Entry {
    /// Sets `result` as if no side had a directory here. Returns true if the lines of its texts remain to be merged.
    pub fn merge_leaf(&mut self, rules: Rules) -> bool {
        let [base, target, source] = [self.base, self.target, self.source].map(Node::leaf);
        self.result = target;

        if target.kind == Kind::File && source.kind == Kind::File {
            return self.merge_files(rules);
        }
        if source.is_like(&base) || source.is_like(&target) {
            return false;
        }

        if target.is_like(&base) {
            self.take_source(rules);
        } else {
            let conflict = match (target.kind, source.kind) {
                (Kind::Missing, _) => Conflict::DeletedInTarget,
                (_, Kind::Missing) => Conflict::DeletedInSource,
                (Kind::Link, Kind::Link) => Conflict::Unmergeable,
                _ => Conflict::Kinds,
            };
            self.choose_side(conflict, rules);
        }
        false
    }

    /// Permissions and contents are merged separately.
    fn merge_files(&mut self, rules: Rules) -> bool {
        let Self {
            base,
            target,
            source,
            ..
        } = *self;
        if source.has_content_of(&base) && source.mode == base.mode {
            return false;
        }

        let base_mode = if base.kind == Kind::File {
            base.mode
        } else {
            target.mode
        };
        let mut mode = merge_modes(base_mode, target.mode, source.mode, rules) & 0o777;
        if base.kind != Kind::File {
            let differs = (target.mode ^ source.mode) & 0o100 != 0;
            if differs
                && matches!(
                    rules.on_conflict,
                    OnConflict::Unspecified | OnConflict::Markers
                )
            {
                self.withhold(Conflict::Permissions);
                return false;
            }
            if !differs || rules.on_conflict == OnConflict::Target {
                mode = target.mode & 0o777;
            }
        }

        if source.has_content_of(&base) || source.has_content_of(&target) {
            if mode != target.mode & 0o777 {
                self.result.mode = mode;
            }
        } else if target.has_content_of(&base) {
            self.result = Node {
                mode,
                owner: target.owner,
                ..source
            };
        } else if target.is_text && source.is_text && (base.is_text || base.kind != Kind::File) {
            self.result.mode = mode;
            return true;
        } else {
            self.choose_side(Conflict::Unmergeable, rules);
        }
        false
    }

    fn take_source(&mut self, rules: Rules) {
        self.result = self.source.leaf();
        self.result.mode &= rules.granted & 0o777;
        if self.result.exists() && self.target.exists() {
            self.result.owner = self.target.owner;
        }
    }

    /// Settles a conflict that markers cannot show.
    fn choose_side(&mut self, conflict: Conflict, rules: Rules) {
        match rules.on_conflict {
            OnConflict::Source => {
                self.take_source(rules);
                self.discards_target = true;
            }
            OnConflict::Target => self.is_overruled = true,
            OnConflict::Unspecified | OnConflict::Markers => self.withhold(conflict),
        }
    }

    /// Lets only the user decide that the source takes the target's own work away. Call this when `result` is complete.
    pub fn protect_work(&mut self, rules: Rules) {
        if !self.may_drop_work || self.is_withheld || self.result == self.target.leaf() {
            return;
        }
        if rules.on_conflict == OnConflict::Source {
            self.discards_target = true;
            return;
        }
        self.merged = None;
        self.result = self.target.leaf();
        self.choose_side(Conflict::Dropped, rules);
    }

    pub fn withhold(&mut self, conflict: Conflict) {
        self.keep_target();
        self.conflict = Some(conflict);
        self.is_withheld = true;
    }

    fn keep_target(&mut self) {
        self.result = self.target;
        self.merged = None;
    }

    pub fn is_written(&self) -> bool {
        self.result != self.target
    }

    /// True if the source has removed a directory that the target has.
    pub fn loses_directory(&self) -> bool {
        self.target.is_directory() && self.base.is_directory() && !self.source.is_directory()
    }

    /// Turns the `result` of [`Self::merge_leaf`] into a directory if it must be one. `growth` is the change in the number
    /// of its names. Returns false if it must be a file as well.
    fn settle_directory(&mut self, growth: isize, rules: Rules) -> bool {
        let Self {
            base,
            target,
            source,
            ..
        } = *self;
        let is_directory = if self.loses_directory() {
            self.target_names as isize + growth > 0
        } else {
            target.is_directory() || growth > 0 || source.is_directory() && !base.is_directory()
        };
        if !is_directory || self.is_withheld {
            return !is_directory || target.is_directory();
        }
        if self.result.exists() {
            return false;
        }

        self.result = if target.is_directory() {
            let is_in_all = base.is_directory() && source.is_directory();
            let mode = if is_in_all {
                merge_modes(base.mode, target.mode, source.mode, rules)
            } else {
                target.mode
            };
            Node { mode, ..target }
        } else {
            Node {
                kind: Kind::Directory,
                mode: source.mode & rules.granted,
                owner: source.owner,
                ..Node::default()
            }
        };
        true
    }

    /// Merges the user and the group, and makes sure that the group gets no permission that was meant for another one.
    fn settle_owner(&mut self, rules: Rules) {
        let Self {
            target,
            source,
            result,
            ..
        } = *self;
        if self.is_withheld || !target.exists() || !result.exists() || result.kind != source.kind {
            return;
        }
        let base = if self.base.exists() {
            self.base.owner
        } else {
            source.owner
        };

        let mut is_conflict = false;
        let mut has_source_group = source.owner.1 == base.1;
        if rules.carries_owners {
            let mut merge = |base, target, source| {
                is_conflict |= source != base && target != base && target != source;
                if source == base { target } else { source }
            };
            self.result.owner = (
                merge(base.0, target.owner.0, source.owner.0),
                merge(base.1, target.owner.1, source.owner.1),
            );
            has_source_group = self.result.owner.1 == source.owner.1;
            if result.kind == Kind::File && self.result.owner != target.owner {
                self.result.mode &= 0o777;
            }
        }

        let has_target_group = !rules.carries_owners || self.result.owner.1 == target.owner.1;
        let sides = [(has_target_group, target), (has_source_group, source)];
        let allowed = sides
            .iter()
            .filter(|(is_same, _)| *is_same)
            .fold(result.mode << 3, |bits, (_, side)| bits | side.mode);
        if !is_conflict && result.mode & !allowed & 0o070 == 0 {
            return;
        }
        match rules.on_conflict {
            OnConflict::Source if rules.carries_owners => {
                self.result.owner = source.owner;
                self.result.mode &= source.mode;
            }
            OnConflict::Source => {}
            OnConflict::Target => {
                self.result.owner = target.owner;
                self.result.mode &= target.mode | 0o700;
                self.is_overruled = true;
            }
            OnConflict::Unspecified | OnConflict::Markers => self.withhold(Conflict::Owner),
        }
    }
}

/// Takes each permission that the source has changed. Set-id bits never come from the source.
fn merge_modes(base: u32, target: u32, source: u32, rules: Rules) -> u32 {
    let added = source & !base & rules.granted;
    let removed = base & !source & 0o1777;
    (target | added) & !removed
}

/// Completes the results, the deepest paths first. Where a file and a directory need the same path, the target's stays.
pub fn settle_directories(entries: &mut Entries, rules: Rules) {
    let mut growth = BTreeMap::<Vec<u8>, isize>::new();
    let mut clashes = Vec::new();

    for (path, entry) in entries.iter_mut().rev() {
        if !entry.settle_directory(growth.remove(path).unwrap_or(0), rules) {
            entry.keep_target();
            clashes.push(path.clone());
        }
        entry.settle_owner(rules);
        let change = isize::from(entry.result.exists()) - isize::from(entry.target.exists());
        *growth.entry(names::split(path).0.to_vec()).or_default() += change;
    }

    for path in clashes {
        keep_tree(
            entries,
            &path,
            rules.unless_overruled(Conflict::FileAndDirectory),
        );
    }
}

/// Leaves `path` and all below it as the target has them. Without a conflict, that is the user's final choice.
pub fn keep_tree(entries: &mut Entries, path: &[u8], conflict: Option<Conflict>) {
    // `0` follows `/` in ASCII.
    for (_, entry) in entries.range_mut([path, b"/"].concat()..[path, b"0"].concat()) {
        entry.keep_target();
        entry.conflict = None;
        entry.is_withheld = conflict.is_some();
    }
    if let Some(entry) = entries.get_mut(path) {
        entry.keep_target();
        entry.conflict = conflict;
        entry.is_overruled = conflict.is_none();
        entry.is_withheld = conflict.is_some();
    }
}
