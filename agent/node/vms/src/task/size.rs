//! Changes what the guest of a VM with maxima may use.

use os::process::ProcessId;
use qemu::{machine::Machine, memory_slots::Grant};

use super::VmTask;
use crate::command::CommandError;

impl VmTask {
    pub(super) async fn grant(
        &mut self,
        process: ProcessId,
        new: Option<Grant>,
    ) -> Result<Grant, CommandError> {
        let machine = self.machine_of(process)?;
        if let Some(grant) = new {
            machine.set_grant(grant).await?;
        }
        Ok(machine.grant().await?)
    }

    pub(super) fn limit_cpus(
        &mut self,
        cpus: u32,
        own_percent: Option<u32>,
    ) -> Result<bool, CommandError> {
        Ok(self.machine()?.limit_cpus(cpus, own_percent)?)
    }

    /// A guest that has rebooted meanwhile must not lose memory that only the earlier one has ejected.
    fn machine_of(&mut self, process: ProcessId) -> Result<&mut Machine, CommandError> {
        let machine = self
            .machine
            .as_mut()
            .filter(|machine| machine.process() == process);
        machine.ok_or(CommandError::NoProcess)
    }
}
