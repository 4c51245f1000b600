//! Records which VMs are being used by calls, so that they do not fall asleep.

use std::{collections::BTreeMap, sync::Arc};

use domain::VmId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync;

/// The VMs that calls have used since the last [`Activity::forget_ended`].
#[derive(Debug, Default)]
pub struct Activity(Mutex<BTreeMap<VmId, Usage>>);

/// Keeps a VM awake while it exists.
#[derive(Debug, Clone, Default)]
pub struct Usage(Arc<sync::Mutex<()>>);

impl Usage {
    /// Waits until no other task wakes the VM or puts it to sleep.
    pub async fn turn(&self) -> sync::MutexGuard<'_, ()> {
        self.0.lock().await
    }
}

impl Activity {
    /// Begins to use a VM.
    pub fn of(&self, vm: VmId) -> Usage {
        self.all().entry(vm).or_default().clone()
    }

    /// Takes the turn of a VM that nobody uses, to put it to sleep.
    pub fn turn_if_unused(&self, vm: VmId) -> Option<sync::OwnedMutexGuard<()>> {
        let mut all = self.all();
        if all.contains_key(&vm) {
            return None;
        }
        Arc::clone(&all.entry(vm).or_default().0)
            .try_lock_owned()
            .ok()
    }

    /// Returns the VMs that were used since the last call, sorted, and forgets those that are no longer used.
    pub fn forget_ended(&self) -> Vec<VmId> {
        let mut all = self.all();
        let used = all.keys().copied().collect();
        all.retain(|_, usage| Arc::strong_count(&usage.0) > 1);
        used
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<VmId, Usage>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_call_either_prevents_the_sleep_or_waits_for_it() {
        let (activity, vm) = (Activity::default(), VmId(1));
        drop(activity.of(vm));
        assert!(activity.turn_if_unused(vm).is_none());
        assert_eq!(activity.forget_ended(), [vm]);

        let falling_asleep = activity.turn_if_unused(vm).unwrap();
        let usage = activity.of(vm);
        assert!(usage.turn().now_or_never().is_none());
        drop(falling_asleep);
        assert!(usage.turn().now_or_never().is_some());
    }
}
