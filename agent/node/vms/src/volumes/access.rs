//! Who may use a volume, and for how long. The same rule admits a guest and ends its session.

use std::sync::Arc;

use domain::{Millis, NodeId, Phase, State, Vm, VmId, Volume, VolumeAccess, VolumeId};
use volume::control::{Identity, Incarnation};

use super::errors::VolumeError;

/// Who connects to a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Client {
    /// A guest. Its connection and its locks end with its permission, or with this incarnation.
    Vm { id: VmId, incarnation: u64 },
    /// A call of the API. The caller has checked its user.
    Api { read_only: bool },
}

impl Client {
    pub(super) fn identity(self) -> Identity {
        match self {
            Self::Vm { id, incarnation } => Identity::Vm(Incarnation {
                vm: id.to_string(),
                number: incarnation,
            }),
            Self::Api { .. } => Identity::Api,
        }
    }

    /// What the client may do, if it connects from the node `from`.
    pub(super) fn access(
        self,
        state: &State,
        volume: VolumeId,
        from: NodeId,
        now: Millis,
    ) -> Result<VolumeAccess, VolumeError> {
        find(state, volume)?;

        match self {
            Self::Api { read_only: true } => Ok(VolumeAccess::ReadOnly),
            Self::Api { read_only: false } => Ok(VolumeAccess::ReadWrite),
            Self::Vm { id, incarnation } => {
                let vm = state
                    .vms
                    .get(&id)
                    .filter(|vm| vm.node == from && !has_ended(vm, incarnation, now));
                let vm = vm.ok_or(VolumeError::NotRunning)?;
                state.volume_access(vm, volume).ok_or(VolumeError::Denied)
            }
        }
    }
}

/// A volume that still has its files.
pub(super) fn find(state: &State, id: VolumeId) -> Result<Arc<Volume>, VolumeError> {
    match state.volumes.get(&id) {
        None => Err(VolumeError::Deleted(id)),
        Some(volume) if volume.is_lost() => Err(VolumeError::Lost),
        Some(volume) => Ok(Arc::clone(volume)),
    }
}

/// What the guest of a session may do now. `None` if the session must end.
pub(super) fn of_session(
    state: &State,
    volume: VolumeId,
    session: &Incarnation,
    now: Millis,
) -> Option<VolumeAccess> {
    let vm = state.vms.get(&session.vm.parse().ok()?)?;
    if has_ended(vm, session.number, now) {
        return None;
    }
    state.volume_access(vm, volume)
}

/// True if the guest of this incarnation never continues. A suspended guest does, and one on a silent node may.
fn has_ended(vm: &Vm, incarnation: u64, now: Millis) -> bool {
    // The guest of a reset runs before the state counts its incarnation.
    if incarnation != vm.incarnation() {
        return incarnation < vm.incarnation() || !vm.is_going_back;
    }

    let has_no_process = match vm.phase {
        Phase::Stopped | Phase::Failed => true,
        Phase::Restarting => vm.next_start.is_some_and(|start| start > now),
        Phase::Pending | Phase::Running | Phase::Paused | Phase::Suspended => false,
    };
    has_no_process && vm.reported_boot == vm.boot && !vm.is_going_back
}

#[cfg(test)]
mod tests {
    use domain::{VmSource, VmSpec};

    use super::*;

    fn in_second_boot(phase: Phase) -> Vm {
        let new = Vm::new(
            VmId(1),
            "a".to_owned(),
            "ann",
            1,
            VmSpec::default(),
            VmSource::Image,
            0,
        );
        Vm {
            boot: 2,
            reported_boot: 2,
            phase,
            ..new
        }
    }

    #[test]
    fn a_session_lasts_while_its_guest_can_continue() {
        for phase in [
            Phase::Pending,
            Phase::Running,
            Phase::Paused,
            Phase::Suspended,
            Phase::Restarting,
        ] {
            assert!(!has_ended(&in_second_boot(phase), 2, 0), "{phase:?}");
            assert!(has_ended(&in_second_boot(phase), 1, 0), "{phase:?}");
        }
        assert!(has_ended(&in_second_boot(Phase::Stopped), 2, 0));
        assert!(has_ended(&in_second_boot(Phase::Failed), 2, 0));

        let waiting = Vm {
            next_start: Some(10),
            ..in_second_boot(Phase::Restarting)
        };
        assert!(has_ended(&waiting, 2, 9));
        assert!(!has_ended(&waiting, 2, 10));
    }

    #[test]
    fn a_guest_may_be_ahead_of_the_reports_about_it() {
        let starting = Vm {
            reported_boot: 1,
            ..in_second_boot(Phase::Stopped)
        };
        assert!(!has_ended(&starting, 2, 0));

        let mut vm = in_second_boot(Phase::Running);
        assert!(has_ended(&vm, 3, 0));
        vm.is_going_back = true;
        assert!(!has_ended(&vm, 3, 0));
    }
}
