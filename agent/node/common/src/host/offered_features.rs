//! The CPU features that a host's KVM and QEMU offer. They depend on the guest's machine type, because QEMU keeps old types
//! as they were.

use std::{collections::BTreeMap, sync::Arc};

use domain::CpuFeatures;
use parking_lot::Mutex;
use qemu::{hardware::MachineType, program::Program};

/// Empty if the features are not known.
#[derive(Debug, Default)]
pub struct OfferedFeatures {
    /// What guests of all types get.
    usual: Arc<CpuFeatures>,
    /// What guests of any type get. The cluster places snapshots by these, and the node then checks [`Self::for_snapshot`].
    pub all: CpuFeatures,
    by_machine: Mutex<BTreeMap<String, Arc<CpuFeatures>>>,
}

impl OfferedFeatures {
    /// Blocks for 0.2 s.
    pub fn of(program: &Program) -> Self {
        let usual = ask(program, None);
        // A type has the compatibility settings of all newer ones.
        let oldest = program.oldest_q35().filter(|_| !usual.is_empty());
        let kept = oldest
            .map(|machine| ask(program, Some(&machine)))
            .unwrap_or_default();
        Self {
            all: usual.names().chain(kept.names()).collect(),
            usual: Arc::new(usual),
            by_machine: Mutex::default(),
        }
    }

    /// What a guest of this machine type gets. If it `needs` more than the usual features, the first call blocks for 0.1 s.
    pub fn for_snapshot(
        &self,
        program: &Program,
        machine: &MachineType,
        needs: &CpuFeatures,
    ) -> Arc<CpuFeatures> {
        if needs.without(&self.usual).next().is_none()
            || *machine == MachineType::Microvm
            || self.usual.is_empty()
        {
            return Arc::clone(&self.usual);
        }

        let mut known = self.by_machine.lock();
        if !known.contains_key(machine.name()) {
            let features = ask(program, Some(machine));
            if features.is_empty() {
                return Arc::clone(&self.usual);
            }
            known.insert(machine.name().to_owned(), Arc::new(features));
        }
        Arc::clone(&known[machine.name()])
    }
}

fn ask(program: &Program, machine: Option<&MachineType>) -> CpuFeatures {
    let names = program.offered_cpu_features(machine).unwrap_or_else(|error| {
        tracing::warn!(%error, ?machine, "cannot ask which features KVM offers; some snapshots may not load here");
        Vec::new()
    });
    names.iter().map(String::as_str).collect()
}
