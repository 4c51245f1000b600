//! Events about VMs.

use super::{Audience, Event, EventKind, EventWriter, Subject};
use crate::{
    features::{EGRESS, RUNNING_STEPS, SERVING_EVENTS},
    model::{Phase, Power, Vm, VmSource},
    sizes::size,
};

impl EventWriter<'_> {
    pub(super) fn vms(&mut self) {
        for (_, then, now) in self.after.vms.all().differences(&self.before.vms) {
            match (then, now) {
                (None, Some(now)) => {
                    let how = match now.source {
                        VmSource::Image => "from its image",
                        VmSource::Snapshot(_) => "forked",
                    };
                    self.vm_event(EventKind::VmCreated, now, how.to_owned());
                    if now.phase != Phase::Pending {
                        self.phase(now);
                    }
                }
                (Some(then), None) => {
                    let is_given_up = !self.after.nodes.contains_key(&then.node);
                    let why = if is_given_up {
                        "given up with its node"
                    } else {
                        ""
                    };
                    self.vm_event(EventKind::VmDeleted, then, why.to_owned());
                }
                (Some(then), Some(now)) => self.vm(then, now),
                (None, None) => {}
            }
        }
    }

    pub(super) fn vm_event(&mut self, kind: EventKind, vm: &Vm, detail: String) {
        let audience = Audience::Of(vm.ownership.clone());
        let event = self.event(kind, Subject::Vm(vm.id), audience);
        self.tell(Event {
            name: vm.name.clone(),
            node: self.node_name(vm.node),
            detail,
            ..event
        });
    }

    fn vm(&mut self, then: &Vm, now: &Vm) {
        let events_before = self.events.len();
        self.vm_location(then, now);
        self.vm_power(then, now);
        self.vm_settings(then, now);

        let is_reported = self.events.len() > events_before;
        if !is_reported && self.comparable(then) != self.comparable(now) {
            self.vm_event(EventKind::VmChanged, now, now.reason.clone());
        }
    }

    /// Reports that a VM was restored or moved.
    fn vm_location(&mut self, then: &Vm, now: &Vm) {
        if let Some(restored) = &now.restored
            && then.restored != now.restored
        {
            let from = self.node_name(restored.from);
            let lost = restored.lost();
            let seconds = lost / 1000;
            let detail = format!("from {from}: the last {seconds} s before that was lost are lost");
            self.vm_event(EventKind::VmRestored, now, detail);
        } else if then.node != now.node {
            let from = crate::events::origin_detail(&self.node_name(then.node));
            self.vm_event(EventKind::VmMoved, now, from);
        }
    }

    /// Reports changes of the requested power state, of the phase and of readiness.
    fn vm_power(&mut self, then: &Vm, now: &Vm) {
        let has_changed = then.phase != now.phase
            || then.reported_boot != now.reported_boot
            || then.restarts != now.restarts;
        if then.power != now.power && (!has_changed || now.phase == Phase::Pending) {
            let power = match now.power {
                Power::Running => "running",
                Power::Paused => "paused",
                Power::Stopped { force: false } => "stopped",
                Power::Stopped { force: true } => "stopped at once",
                Power::Suspended => "suspended",
            };
            self.vm_event(EventKind::VmWanted, now, power.to_owned());
        }

        let has_process = matches!(now.phase, Phase::Running | Phase::Paused);
        if then.is_going_back && now.boot > then.boot && has_process {
            self.vm_event(EventKind::VmReset, now, String::new());
        } else if has_changed || (then.boot != now.boot && now.phase == Phase::Pending) {
            self.phase(now);
        }
        if !now.failed_steps.is_empty() && then.failed_steps != now.failed_steps {
            self.vm_event(EventKind::VmUnready, now, now.failed_steps.join("; "));
        }
    }

    /// Reports changes of sharing, lifetime, size, rate limits, volumes and egress policy.
    fn vm_settings(&mut self, then: &Vm, now: &Vm) {
        let sharing = (EventKind::VmShared, EventKind::VmUnshared);
        for (kind, with) in super::objects::sharing(&then.ownership, &now.ownership, sharing) {
            self.vm_event(kind, now, with);
        }
        if then.life != now.life && now.serving.renewed_ttl.is_none() {
            self.vm_event(EventKind::VmKept, now, super::objects::life_text(now.life));
        }
        if then.spec.disk_bytes < now.spec.disk_bytes {
            let disk = size(now.spec.disk_bytes);
            self.vm_event(EventKind::VmChanged, now, format!("disk of {disk}"));
        }
        if then.spec.size() != now.spec.size() {
            let detail = format!(
                "memory of {}, processors: {}",
                size(now.spec.memory_bytes),
                now.spec.cpus
            );
            self.vm_event(EventKind::VmChanged, now, detail);
        }
        // Without checkpoints, the trail changes only with snapshots, which have their own events.
        let has_steps = now.spec.checkpoints.is_on() || !self.after.has_feature(RUNNING_STEPS);
        if has_steps && then.trail != now.trail && then.boot == now.boot {
            self.vm_event(EventKind::VmChanged, now, "history".to_owned());
        }
        if then.spec.rates != now.spec.rates {
            self.vm_event(EventKind::VmChanged, now, "rate limits".to_owned());
        }
        if then.spec.attachments.volumes != now.spec.attachments.volumes {
            self.vm_event(
                EventKind::VmChanged,
                now,
                "a mounted volume was deleted".to_owned(),
            );
        }
        if then.spec.egress_policy() != now.spec.egress_policy() && self.after.has_feature(EGRESS) {
            self.vm_event(EventKind::VmChanged, now, "egress policy".to_owned());
        }
    }

    /// A VM without the fields that have other events: the flag that an open operation sets, and the first boot.
    fn comparable(&self, vm: &Vm) -> Vm {
        let mut vm = Vm {
            is_going_back: false,
            first_boot: None,
            last_capture: None,
            tentative: None,
            ..vm.clone()
        };
        if !self.after.has_feature(SERVING_EVENTS) {
            (vm.ports, vm.serving) = Default::default();
        }
        vm
    }

    fn phase(&mut self, vm: &Vm) {
        let kind = match vm.phase {
            Phase::Pending => EventKind::VmStarting,
            Phase::Running => EventKind::VmRunning,
            Phase::Paused => EventKind::VmPaused,
            Phase::Stopped => EventKind::VmStopped,
            Phase::Failed => EventKind::VmFailed,
            Phase::Suspended => EventKind::VmSuspended,
            Phase::Restarting => EventKind::VmRestarting,
        };
        let ended = match vm.phase {
            Phase::Running | Phase::Pending => None,
            _ => vm.ending.as_ref(),
        };
        let why = match (vm.reason.as_str(), ended) {
            ("", Some(ending)) => ending.detail.clone(),
            (reason, _) => reason.to_owned(),
        };
        self.vm_event(kind, vm, why);
    }
}
