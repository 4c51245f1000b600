//! Waits until the firmware has started the guest's kernel.
//!
//! The firmware reads the kernel from QEMU. The QEMU process of a fork does not have the kernel, since forks have it in
//! their memory. So a fork that was captured earlier would never boot.

use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{
    errors::{MachineError, NotReady},
    instance::Instance,
};
use crate::qmp::{HumanMonitorCommand, Qmp, QmpError};

/// How long to wait for the kernel. Without KVM the firmware takes 1 to 3 s on a host without other load.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two questions.
const PAUSE: Duration = Duration::from_millis(20);
/// The bit of the control register CR0 that turns paging on. Kernels do this early, SeaBIOS never does.
const PAGING: u32 = 1 << 31;

pub(super) async fn wait_for_kernel(
    vm: &Instance,
    cancel: &CancellationToken,
) -> Result<(), MachineError> {
    // Most guests have long booted, and need no timer.
    let mut timer = None;
    while !is_paging_on(&vm.qmp).await? {
        if !vm.is_running().await? {
            return Err(NotReady::PausedInFirmware.into());
        }
        if cancel.is_cancelled() || timer.get_or_insert_with(|| vm.timer(TIMEOUT)).has_expired() {
            return Err(NotReady::NoKernel.into());
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

async fn is_paging_on(qmp: &Qmp) -> Result<bool, QmpError> {
    let command_line = "info registers".to_owned();
    let registers = qmp.run(HumanMonitorCommand { command_line }).await?;
    let cr0 = control_register(&registers).ok_or_else(|| QmpError::Refused {
        command: "info registers",
        reason: format!("it answered {registers:?}"),
    })?;
    Ok(cr0 & PAGING != 0)
}

/// Returns the register CR0 from the output of QEMU's command `info registers`.
fn control_register(registers: &str) -> Option<u32> {
    let (_, rest) = registers.split_once("CR0=")?;
    u32::from_str_radix(rest.get(..8)?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_register_is_found() {
        let text = "GDT=     000fa900 00000037\r\nCR0=80050033 CR2=00000000 CR3=01000000\r\n";
        assert_eq!(control_register(text), Some(0x8005_0033));
        assert_eq!(control_register("CR0=8005"), None);
        assert_eq!(control_register("unknown command"), None);
    }
}
