//! Counts the checks and the rare events of a run. A check that never applies passes, too, so CI fails unless its runs
//! reach every mark.

use std::sync::Arc;

use domain::{OperationKind, Phase, Power, State, Vm};

use crate::runtime::trace;

macro_rules! marks {
    ($($mark:ident: $name:literal,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Mark {
            $($mark,)*
        }

        impl Mark {
            pub const ALL: &[Self] = &[$(Self::$mark,)*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$mark => $name,)*
                }
            }
        }
    };
}

marks! {
    Change: "checked changes",
    Content: "checked contents",
    Creation: "checked creations",
    Deletion: "checked deletions",
    DurableCopy: "checked durable copies",
    Kill: "checked kills",
    List: "checked lists",
    Quota: "checked quotas",
    Replica: "checked replicas",
    Rest: "checked states at rest",
    Start: "checked starts",

    AbandonedVm: "abandoned VMs",
    Checkpoint: "checkpoints",
    Crash: "crashes at failpoints",
    DeadNode: "removed dead nodes",
    DeletedInOperation: "VMs deleted during an operation",
    Departure: "departures",
    DiskBoot: "boots from a used disk",
    Eviction: "evictions",
    EvictionOfPromise: "dry evictions of promised copies",
    Expiry: "expired VMs",
    ExpiryInUse: "dry expiries of snapshots in use",
    Failover: "failovers",
    FailoverChoice: "failovers with several snapshots",
    Fault: "faults",
    GuestEnd: "guests that end by themselves",
    HaltedGuest: "guests halted by a removal",
    HostShutdown: "guests shut down with their host",
    LostSnapshot: "lost snapshots",
    MissedDeadline: "missed deadlines",
    OneWayLink: "one-way links",
    QuotaRescue: "rescues beyond a quota",
    ReassignedChild: "reassigned children",
    ReassignedResume: "reassigned resumes",
    RemovalWithCopies: "dry removals of nodes whose guests have older copies",
    RescueSuspension: "suspensions in a departure",
    Reset: "resets and undos",
    Restore: "restored backups",
    Rollback: "rollbacks",
    SplitGroup: "moved members of groups",
    UnsyncedHolder: "copies synced before their original",
}

impl Mark {
    pub fn count(self) {
        trace::count(self.name());
    }

    pub fn count_if(self, is_reached: bool) {
        if is_reached {
            self.count();
        }
    }

    pub fn is_reached(self) -> bool {
        trace::counts().contains_key(self.name())
    }
}

/// Counts the rare events that no check looks for.
pub fn count_events(before: &State, state: &State) {
    for (_, then, now) in state.vms.all().differences(before.vms.all()) {
        let is_busy = |vm: &Arc<Vm>| vm.phase == Phase::Pending || before.has_operation(vm.id);
        Mark::DeletedInOperation.count_if(now.is_none() && then.is_some_and(is_busy));
        let Some((then, now)) = then.zip(now) else {
            continue;
        };
        let has_moved = then.node != now.node;
        let is_leaving = state.nodes[&now.node].deadline().is_some();
        Mark::ReassignedChild.count_if(has_moved && then.tentative.is_some());
        Mark::SplitGroup
            .count_if(has_moved && now.group.is_some() && now.power != Power::Suspended);
        Mark::RescueSuspension
            .count_if(is_leaving && now.power == Power::Suspended && then.power != now.power);
    }

    for (_, then, now) in state.operations.differences(&before.operations) {
        let Some((then, now)) = then.zip(now) else {
            continue;
        };
        Mark::ReassignedResume.count_if(now.kind == OperationKind::Reset && then.node != now.node);
    }

    for (_, then, now) in state.snapshots.differences(&before.snapshots) {
        let Some((then, now)) = then.zip(now) else {
            continue;
        };
        Mark::Checkpoint
            .count_if(now.step().is_some() && then.content.is_none() && now.content.is_some());
        Mark::Eviction.count_if(now.nodes.len() < then.nodes.len() && now.lost.is_empty());
        Mark::UnsyncedHolder
            .count_if(now.has_unsynced_holder() && now.durable_nodes().next().is_some());
    }
}
