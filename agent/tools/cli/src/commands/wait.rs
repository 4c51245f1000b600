//! `fpagent vm wait`: waits until a VM runs, is ready, has ended, or accepts connections.

use proto::v1::{EndCause, Vm, VmState, WaitVmRequest};

use crate::{
    args::guest::{Wait, WaitArgs},
    context::Context,
    views::vm::VmView,
};
use client::{
    ask,
    failure::{Failure, FailureKind},
    progress::Progress,
};

pub(crate) async fn run(context: &Context, args: WaitArgs) -> Result<(), Failure> {
    let progress = Progress::spinner(format!("waiting for {}", args.vm));
    let (until, port) = args.until.message();
    let request = WaitVmRequest {
        vm: args.vm,
        until: until.into(),
        port,
    };
    let reach = context.reach()?;
    let vm = ask!(reach, vms.wait_vm, request.clone())?;
    drop(progress);

    let ended = match args.until {
        Wait::Exit => as_it_ended(&vm),
        Wait::Running | Wait::Ready | Wait::Port(_) => Ok(()),
    };
    context.one(VmView::from(vm))?;
    ended
}

/// Converts the end of a VM to an exit code: the guest's own, 0 for an orderly end, or a failure.
fn as_it_ended(vm: &Vm) -> Result<(), Failure> {
    let ending = vm.ending.as_ref();
    if let Some(code) = ending.and_then(|ending| ending.exit_code) {
        return match code {
            0 => Ok(()),
            code => Err(Failure::new(
                FailureKind::Guest(exit_code(code)),
                format!("{} exited with {code}", vm.name),
                "",
            )),
        };
    }
    let orderly = match ending.map(|ending| ending.cause()) {
        Some(EndCause::Stopped | EndCause::Poweroff) => true,
        Some(_) => false,
        // The VM never had a process.
        None => vm.state() == VmState::Stopped,
    };
    if orderly {
        return Ok(());
    }
    let why = match (vm.reason.as_str(), ending) {
        ("", Some(ending)) => ending.detail.as_str(),
        (reason, _) => reason,
    };
    Err(Failure::refused(
        format!("{} failed: {why}", vm.name),
        "`fpagent logs` prints the guest's output",
    ))
}

/// Returns the lowest byte of the guest's exit code, as shells do, but 1 instead of 0, so that a
/// failure never looks like a success.
fn exit_code(code: i32) -> u8 {
    match code & 0xff {
        0 => 1,
        low => low as u8,
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::Ending;

    use super::*;

    #[test]
    fn it_ends_as_the_vm_did() {
        let code = |cause: Option<EndCause>, exit_code, state: VmState| {
            let vm = Vm {
                state: state.into(),
                ending: cause.map(|cause| Ending {
                    cause: cause.into(),
                    exit_code,
                    ..Ending::default()
                }),
                ..Vm::default()
            };
            as_it_ended(&vm).map_or_else(|failure| failure.kind.exit_code(), |()| 0)
        };
        let stopped = VmState::Stopped;
        let failed = VmState::Failed;
        assert_eq!(code(Some(EndCause::Exited), Some(0), stopped), 0);
        assert_eq!(code(Some(EndCause::Exited), Some(7), failed), 7);
        assert_eq!(code(Some(EndCause::Exited), Some(-1), failed), 255);
        assert_eq!(code(Some(EndCause::Exited), Some(256), failed), 1);
        assert_eq!(code(Some(EndCause::Poweroff), None, stopped), 0);
        // The node is offline. The last known end of the VM counts.
        assert_eq!(code(Some(EndCause::Stopped), None, VmState::Unknown), 0);
        assert_eq!(code(Some(EndCause::Panic), None, VmState::Unknown), 1);
        assert_eq!(code(None, None, stopped), 0);
        assert_eq!(code(None, None, failed), 1);
    }
}
