//! A fork begins with the content that its source had during the call, and a reset with that of its snapshot. The
//! oracle compares [moments](crate::model::guest::Moment::id); each guest checks that its memory and disk are those of its moment.

use std::{collections::BTreeMap, time::Duration};

use domain::VmId;
use proto::v1::ForkResponse;
use qemu::names::VmName;

use super::{Call, Verdict};
use crate::{
    coverage::Mark,
    model::processes::Processes,
    requests::{Answer, Request},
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
            // Such a child has only its source's disk, which `guests` checks.
            (Request::Fork(fork), _) if fork.boot_disk => Ok(()),
            (Request::Reset(reset), _) if reset.boot_disk => Ok(()),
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
            _ => Ok(()),
        }
    }

    fn moments(&self, vm: &str, since: Duration) -> Vec<u64> {
        self.processes.moments_since(&VmName(vm.to_owned()), since)
    }

    fn note_capture(&mut self, call: &Call, vm: &str, snapshot: &str) {
        if vm.parse::<VmId>().is_err() {
            return;
        }
        self.snapshots
            .insert(format!("@{snapshot}"), self.moments(vm, call.sent));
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

        Mark::Content.count();
        if moments.iter().any(|moment| expected.contains(moment)) {
            return Ok(());
        }
        Err(format!(
            "{vm} lacks the content of its source ({moments:?}, not {expected:?})"
        ))
    }
}
