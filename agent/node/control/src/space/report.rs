//! Sums an inventory up for `fpagent df` and `fpagent prune`.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use common::cluster::clock::timestamp;
use domain::Retained;
use proto::v1::{KindSpace, PrunedNode, SpaceItem, SpaceKind};

use super::{
    choice::{Goal, choose},
    inventory::{Inventory, Item, ItemIndex, Removal},
};

/// Maximum number of items in a message.
const MAX_ITEMS: usize = 5_000;

/// The space of each kind. A file of several kinds counts for the first.
pub fn kinds(inventory: &Inventory) -> Vec<KindSpace> {
    let users = inventory.users();
    let freeable = inventory.freed_by(&choose(inventory, Goal::EVERYTHING));
    let mut by_kind = BTreeMap::<SpaceKind, Vec<&Item>>::new();
    for item in &inventory.items {
        by_kind.entry(item.kind).or_default().push(item);
    }

    let mut counted = BTreeSet::new();
    let mut kinds = Vec::new();
    for (kind, items) in by_kind {
        let files = items.iter().flat_map(|item| &item.files).copied();
        let files: BTreeSet<_> = files.filter(|file| counted.insert(*file)).collect();
        kinds.push(KindSpace {
            kind: kind.into(),
            count: items.len() as u32,
            size_bytes: inventory.size_of(&files),
            shared_bytes: inventory.size_of(files.iter().filter(|file| users[**file] > 1)),
            freeable_bytes: inventory.size_of(files.intersection(&freeable)),
        });
    }
    kinds
}

/// The items with the most bytes of their own, largest first.
pub fn items(inventory: &Inventory) -> Vec<SpaceItem> {
    let users = inventory.users();
    let evictable = BTreeSet::from_iter(choose(inventory, Goal::EVERYTHING));

    let mut items = Vec::new();
    for (index, item) in inventory.items.iter().enumerate() {
        let mut message = describe(inventory, &users, item);
        if !evictable.contains(&index) {
            message.kept = why_kept(item);
        }
        items.push(message);
    }
    items.sort_by_key(|item| Reverse(item.own_bytes));
    items.truncate(MAX_ITEMS);
    items
}

pub fn pruned(inventory: &Inventory, evicted: &[ItemIndex]) -> PrunedNode {
    let users = inventory.users();
    let listed = evicted.iter().take(MAX_ITEMS);
    PrunedNode {
        freed_bytes: inventory.size_of(&inventory.freed_by(evicted)),
        items: listed
            .map(|item| describe(inventory, &users, &inventory.items[*item]))
            .collect(),
        ..PrunedNode::default()
    }
}

fn why_kept(item: &Item) -> String {
    match &item.removal {
        Err(reason) => reason.to_string(),
        Ok(Removal::Replicated(_, evictable)) if !evictable.after.is_empty() => {
            Retained::Snapshot.to_string()
        }
        Ok(_) => "others need its files".to_owned(),
    }
}

fn describe(inventory: &Inventory, users: &[usize], item: &Item) -> SpaceItem {
    SpaceItem {
        kind: item.kind.into(),
        name: item.name.clone(),
        owner: item.owner.clone(),
        own_bytes: inventory.size_of(item.files.iter().filter(|file| users[**file] == 1)),
        shared_bytes: inventory.size_of(item.files.iter().filter(|file| users[**file] > 1)),
        used_at: (!matches!(item.kind, SpaceKind::Vm | SpaceKind::Volume))
            .then(|| timestamp(item.used_at)),
        kept: String::new(),
    }
}
