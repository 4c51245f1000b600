//! Chooses what a node evicts. Pure.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet};

use domain::{Holding, Millis};

use super::inventory::{Inventory, ItemIndex, Removal};

/// How much to evict.
#[derive(Debug, Clone, Copy)]
pub struct Goal {
    pub bytes: u64,
    /// Items that were used after this time stay.
    pub unused_since: Millis,
}

impl Goal {
    pub const EVERYTHING: Self = Self {
        bytes: u64::MAX,
        unused_since: Millis::MAX,
    };
}

/// Returns the least recently used items that together free the goal's bytes, or as many of them as is possible.
/// Snapshots come before the images and parents that they need.
pub fn choose(inventory: &Inventory, goal: Goal) -> Vec<ItemIndex> {
    let prerequisites = prerequisites(inventory, goal.unused_since);
    let mut users = inventory.users();
    let mut freed = 0;
    let mut chosen = Vec::new();

    for item in in_order(inventory, &prerequisites) {
        if freed >= goal.bytes {
            break;
        }
        for file in &inventory.items[item].files {
            users[*file] -= 1;
            if users[*file] == 0 {
                freed += inventory.sizes[*file];
            }
        }
        chosen.push(item);
    }

    // An item whose files all stay for others costs nothing, unless it is in the way of a later one.
    let mut useful = BTreeSet::new();
    for item in chosen.iter().rev() {
        if useful.contains(item)
            || inventory.items[*item]
                .files
                .iter()
                .any(|file| users[*file] == 0)
        {
            useful.insert(*item);
            useful.extend(&prerequisites[item]);
        }
    }
    chosen.retain(|item| useful.contains(item));
    chosen
}

/// For each item that may go, the items that must go before it.
type Prerequisites = BTreeMap<ItemIndex, BTreeSet<ItemIndex>>;

fn prerequisites(inventory: &Inventory, unused_since: Millis) -> Prerequisites {
    let mut snapshots = BTreeMap::new();
    let mut users = vec![Vec::new(); inventory.sizes.len()];
    for (index, item) in inventory.items.iter().enumerate() {
        if let Ok(Removal::Replicated(Holding::Snapshot(id), _)) = item.removal {
            snapshots.insert(id, index);
        }
        for file in &item.files {
            users[*file].push(index);
        }
    }

    let mut prerequisites = Prerequisites::new();
    for (index, item) in inventory.items.iter().enumerate() {
        let earlier = match &item.removal {
            Err(_) => None,
            Ok(_) if item.used_at > unused_since => None,
            Ok(Removal::Replicated(_, evictable)) => evictable
                .after
                .iter()
                .map(|id| snapshots.get(id).copied())
                .collect(),
            // While its memory is in use, a new starter would only be a second copy.
            Ok(Removal::Starter(_)) => {
                let sharers = item.files.iter().flat_map(|file| &users[*file]);
                Some(sharers.copied().filter(|other| *other != index).collect())
            }
            Ok(Removal::Upload(_) | Removal::DeletedFiles(_)) => Some(BTreeSet::new()),
        };
        prerequisites.extend(earlier.map(|earlier| (index, earlier)));
    }
    prerequisites
}

/// Sorts items by their last use, but after their prerequisites. Leaves out those with a prerequisite that stays.
fn in_order(inventory: &Inventory, prerequisites: &Prerequisites) -> Vec<ItemIndex> {
    let mut followers = vec![Vec::new(); inventory.items.len()];
    let mut awaited = vec![0; inventory.items.len()];
    let mut ready = BTreeSet::new();
    for (item, earlier) in prerequisites {
        awaited[*item] = earlier.len();
        for first in earlier {
            followers[*first].push(*item);
        }
        if earlier.is_empty() {
            ready.insert((inventory.items[*item].used_at, *item));
        }
    }

    let mut order = Vec::new();
    while let Some((_, item)) = ready.pop_first() {
        order.push(item);
        for follower in &followers[item] {
            awaited[*follower] -= 1;
            if awaited[*follower] == 0 {
                ready.insert((inventory.items[*follower].used_at, *follower));
            }
        }
    }
    order
}

#[cfg(test)]
mod tests {
    use domain::{Evictable, EvictionGround, Retained, SnapshotId};
    use proto::v1::SpaceKind;

    use super::*;
    use crate::space::inventory::Item;

    /// Adds a spare copy that must go `after` these items. Each file has 10 bytes.
    fn add<'a>(
        inventory: &'a mut Inventory,
        used_at: Millis,
        files: &[usize],
        after: &[u128],
    ) -> &'a mut Item {
        let object = Holding::Snapshot(SnapshotId(inventory.items.len() as u128));
        let evictable = Evictable {
            ground: EvictionGround::HeldBy(2),
            after: after.iter().copied().map(SnapshotId).collect(),
        };
        inventory.sizes = vec![10; 8];
        inventory.items.push(Item {
            kind: SpaceKind::Snapshot,
            name: String::new(),
            owner: String::new(),
            files: files.iter().copied().collect(),
            used_at,
            removal: Ok(Removal::Replicated(object, evictable)),
        });
        inventory.items.last_mut().unwrap()
    }

    fn free(inventory: &Inventory, bytes: u64) -> Vec<ItemIndex> {
        choose(
            inventory,
            Goal {
                bytes,
                unused_since: 100,
            },
        )
    }

    #[test]
    fn the_least_recently_used_go_and_a_shared_file_counts_with_its_last_user() {
        let mut inventory = Inventory::default();
        add(&mut inventory, 3, &[0, 1], &[]);
        add(&mut inventory, 1, &[0, 2], &[]);
        add(&mut inventory, 5, &[3], &[]);
        add(&mut inventory, 101, &[4], &[]);

        assert!(free(&inventory, 0).is_empty());
        assert_eq!(free(&inventory, 10), [1]);
        assert_eq!(free(&inventory, 11), [1, 0]);
        assert_eq!(free(&inventory, 30), [1, 0]);
        assert_eq!(free(&inventory, 999), [1, 0, 2]);
    }

    #[test]
    fn what_frees_nothing_stays_unless_it_is_in_the_way() {
        let mut inventory = Inventory::default();
        add(&mut inventory, 1, &[0], &[]).removal = Err(Retained::Vm);
        add(&mut inventory, 2, &[0], &[]);
        add(&mut inventory, 9, &[0], &[]);
        add(&mut inventory, 3, &[1], &[2]);
        add(&mut inventory, 4, &[2], &[0]);

        assert_eq!(free(&inventory, 999), [2, 3]);
    }

    #[test]
    fn a_starter_stays_while_its_memory_is_shared() {
        let mut inventory = Inventory::default();
        add(&mut inventory, 1, &[0, 1], &[]).removal = Ok(Removal::Starter(String::new()));
        add(&mut inventory, 2, &[0, 2], &[]);
        assert_eq!(free(&inventory, 999), [1, 0]);

        inventory.items[1].removal = Err(Retained::LastCopy);
        assert!(free(&inventory, 999).is_empty());
    }
}
