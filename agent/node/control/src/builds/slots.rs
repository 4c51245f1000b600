//! Limits the builds that run on a node at a time. Each slot has a user id.

use std::collections::BTreeMap;

use tokio::sync::watch;

/// Number of builds that run on a node at a time.
const SLOTS: u32 = 32;
/// How many of them one owner can have.
const OF_OWNER: usize = 8;

/// The owners of the slots in use.
#[derive(Debug, Default)]
pub struct Slots(watch::Sender<BTreeMap<u32, String>>);

/// Frees its slot when it is dropped.
pub struct Slot<'a> {
    slots: &'a Slots,
    pub number: u32,
}

impl Slots {
    pub fn try_take(&self, owner: &str) -> Option<Slot<'_>> {
        let mut taken = None;
        self.0.send_if_modified(|used| {
            let has_share = used.values().filter(|other| *other == owner).count() < OF_OWNER;
            taken = (0..SLOTS).find(|number| has_share && !used.contains_key(number));
            used.extend(taken.map(|number| (number, owner.to_owned())));
            false
        });
        taken.map(|number| Slot {
            slots: self,
            number,
        })
    }

    pub async fn take(&self, owner: &str) -> Slot<'_> {
        let mut freed = self.0.subscribe();
        loop {
            if let Some(slot) = self.try_take(owner) {
                return slot;
            }
            let _sender_is_borrowed = freed.changed().await;
        }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.slots
            .0
            .send_modify(|used| drop(used.remove(&self.number)));
    }
}
