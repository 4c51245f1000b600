//! A fork begins with the content that its source had during the call, and a reset or a resume with that of its snapshot. The
//! oracle compares [moments](crate::model::guest::Moment::id); each guest checks that its memory and disk are those of its moment.

use std::{collections::BTreeMap, time::Duration};

use domain::{Power, VmId};
use proto::v1::{ForkResponse, PowerAction};
use qemu::names::VmName;

use super::{Call, Verdict, changes};
use crate::{
    model::processes::Processes,
    requests::{Answer, Request},
    runtime::trace,
};

pub struct Contents {
    processes: Processes,
    /// The moments that each snapshot may contain, by `@` and its id.
    snapshots: BTreeMap<String, Vec<u64>>,
}

impl Contents {
    pub fn new(processes: Processes) -> Self {
        Self {
            processes,
            snapshots: BTreeMap::new(),
        }
    }

    pub fn check(&mut self, call: &Call, request: &Request, answer: &Answer) -> Verdict {
        match (request, answer) {
            (Request::Snapshot(snapshot), Answer::Created(id)) => {
                self.note_capture(call, &snapshot.vm, id);
                Ok(())
            }
            (Request::Fork(fork), Answer::Forked(response)) => {
                if fork.source.starts_with('@') {
                    return self.check_children(&fork.source, response);
                }
                self.note_capture(call, &fork.source, &response.snapshot);
                self.check_children(&format!("@{}", response.snapshot), response)
            }
            (Request::Reset(reset), _) => self.check_origin(
                &reset.vm,
                &self.moments(&reset.vm, call.sent),
                &reset.snapshot,
            ),
            (Request::Power(power), _) if power.action() == PowerAction::Resume => {
                self.check_resume(call, &power.vm)
            }
            _ => Ok(()),
        }
    }

    fn moments(&self, vm: &str, since: Duration) -> Vec<u64> {
        self.processes.moments_since(&VmName(vm.to_owned()), since)
    }

    fn note_capture(&mut self, call: &Call, vm: &str, snapshot: &str) {
        let Ok(id) = vm.parse::<VmId>() else { return };

        // The loss of a node sets a VM back to an earlier moment.
        let mut records = call.states.iter().filter_map(|state| state.vms.get(&id));
        let since = if records.any(|vm| vm.restored.is_some()) {
            Duration::ZERO
        } else {
            call.sent
        };
        self.snapshots
            .insert(format!("@{snapshot}"), self.moments(vm, since));
    }

    fn check_children(&self, snapshot: &str, fork: &ForkResponse) -> Verdict {
        for child in fork.children.iter().filter(|child| child.error.is_empty()) {
            let mut first = self.moments(&child.id, Duration::ZERO);
            first.truncate(1);
            self.check_origin(&child.id, &first, snapshot)?;
        }
        Ok(())
    }

    /// One of `moments` must be that of the snapshot, unless no client has asked for that snapshot.
    fn check_origin(&self, vm: &str, moments: &[u64], snapshot: &str) -> Verdict {
        let Some(expected) = self.snapshots.get(snapshot) else {
            return Ok(());
        };

        trace::count("checked contents");
        if moments.iter().any(|moment| expected.contains(moment)) {
            return Ok(());
        }
        Err(format!(
            "{vm} lacks the content of its source ({moments:?}, not {expected:?})"
        ))
    }

    fn check_resume(&self, call: &Call, vm: &str) -> Verdict {
        let was_suspended = changes::undisturbed(call).is_some_and(|(before, _)| {
            before.power == Power::Suspended && before.restored.is_none()
        });
        match self.moments(vm, call.sent)[..] {
            [saved, loaded, ..] if was_suspended && saved != loaded => {
                Err(format!("{vm} does not continue where it was suspended"))
            }
            _ => Ok(()),
        }
    }
}
