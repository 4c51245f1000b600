//! Finds the events that a reader asks for.

use super::{Audience, Event, Subject};
use crate::{
    ids::VmId,
    model::State,
    names,
    owners::{Actor, Ownership},
    response::Rejection,
};

impl State {
    /// True if `by` may see the event: the user could see the object at that time and still can. Events about deleted
    /// objects are visible only to the owner and to administrators, even if the object was shared.
    pub fn shows_event(&self, event: &Event, by: &Actor) -> bool {
        let ownership = match &event.audience {
            Audience::Everybody => return true,
            Audience::Administrators => return by.is_admin,
            Audience::Of(ownership) => ownership,
        };
        by.sees(&ownership.owner)
            || (ownership.is_seen_by(by) && self.shows_subject(&event.subject, by))
    }

    /// True if the subject still exists, and the caller may see it now.
    fn shows_subject(&self, subject: &Subject, by: &Actor) -> bool {
        let ownership = match *subject {
            Subject::Image(id) => self.images.get(&id).map(|one| &one.ownership),
            Subject::Vm(id) => self.vms.get(&id).map(|one| &one.ownership),
            Subject::Snapshot(id) => self.snapshots.get(&id).map(|one| &one.ownership),
            Subject::Volume(id) => self.volumes.get(&id).map(|one| &one.ownership),
            _ => None,
        };
        ownership.is_some_and(|ownership| ownership.is_seen_by(by))
    }

    /// Finds the VM for an event query by name or id. If no such VM exists, returns the last one with this name or id
    /// in the events.
    ///
    /// # Errors There is no such VM, and no event that `by` may see mentions one.
    pub fn vm_of_events(&self, by: &Actor, text: &str) -> Result<VmId, Rejection> {
        let refused = match names::vm(self, by, text) {
            Ok(vm) => return Ok(vm.id),
            Err(refused @ (Rejection::NotFound { .. } | Rejection::GivenUp { .. })) => refused,
            Err(refused) => return Err(refused),
        };

        let events = self
            .events
            .iter()
            .filter_map(|(_, event)| match event.subject {
                Subject::Vm(vm) if names_vm(text, event, vm) && self.shows_event(event, by) => {
                    Some(vm)
                }
                _ => None,
            });
        events.last().ok_or(refused)
    }
}

/// True if `text` is the id of `vm`, or the name that the VM has in `event`.
fn names_vm(text: &str, event: &Event, vm: VmId) -> bool {
    let Audience::Of(Ownership { owner, .. }) = &event.audience else {
        return false;
    };
    let named = match text.split_once('/') {
        Some((of, name)) => of == owner && name == event.name,
        None => text == event.name,
    };
    named || text.parse() == Ok(vm)
}
