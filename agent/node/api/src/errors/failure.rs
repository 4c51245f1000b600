//! Turns the stored failure of an operation, a child or a VM into an error of the API.

use domain::{Accelerator, FailureCause, Vm};
use proto::{Cause, v1::Reason, wording};

use super::ApiError;

/// Returns the error of a call whose operation or only child has failed.
pub(crate) fn error(text: &str, cause: Option<FailureCause>) -> ApiError {
    let without_mark = Cause::split(text).map_or(text, |(_, rest)| rest);
    match cause.unwrap_or_else(|| marked_cause(text)) {
        FailureCause::NoDisk => ApiError::DiskFull(without_mark.to_owned()),
        FailureCause::NoMemory => ApiError::NoMemory(without_mark.to_owned()),
        FailureCause::HostIncompatible => ApiError::HostIncompatible {
            problem: text.to_owned(),
            hint: "`fpagent node ls` shows what each node has",
        },
        FailureCause::GuestIncompatible => ApiError::GuestIncompatible(text.to_owned()),
        FailureCause::BootTimeout => ApiError::BootTimeout(text.to_owned()),
        FailureCause::Overloaded => ApiError::Overloaded(text.to_owned()),
        FailureCause::Other => ApiError::WorkFailed(text.to_owned()),
    }
}

/// Returns the error of a call that has waited for a VM, which has failed.
pub(crate) fn of_vm(vm: &Vm) -> ApiError {
    let problem = format!("VM {:?} failed: {}", vm.name, vm.reason);
    let cause = vm
        .failure
        .unwrap_or_else(|| match marked_cause(&vm.reason) {
            FailureCause::Other if wording::names_full_disk(&vm.reason) => FailureCause::NoDisk,
            marked => marked,
        });

    match cause {
        FailureCause::BootTimeout => ApiError::BootTimeout(problem),
        FailureCause::NoMemory => ApiError::NoMemory(problem),
        FailureCause::NoDisk => ApiError::DiskFull(problem),
        FailureCause::HostIncompatible if vm.spec.accelerator == Accelerator::Kvm => {
            ApiError::HostIncompatible {
                problem,
                hint: "use a node that has what the VM needs (`fpagent node ls`), or --accel auto or tcg if it lacks KVM",
            }
        }
        FailureCause::HostIncompatible
        | FailureCause::GuestIncompatible
        | FailureCause::Overloaded
        | FailureCause::Other => ApiError::VmFailed {
            vm: vm.name.clone(),
            problem,
        },
    }
}

/// Returns the value of `ForkedVm.error_reason`. An empty `text` means success.
pub(crate) fn reason(text: &str, cause: Option<FailureCause>) -> Reason {
    if text.is_empty() {
        return Reason::Unspecified;
    }
    match cause.unwrap_or_else(|| marked_cause(text)) {
        FailureCause::NoDisk => Reason::DiskFull,
        FailureCause::NoMemory | FailureCause::Overloaded => Reason::NoCapacity,
        FailureCause::HostIncompatible => Reason::HostUnfit,
        FailureCause::GuestIncompatible => Reason::GuestUnfit,
        FailureCause::BootTimeout => Reason::BootTimeout,
        FailureCause::Other => Reason::WorkFailed,
    }
}

/// Classifies a failure that was stored without a cause.
fn marked_cause(text: &str) -> FailureCause {
    let prefix = Cause::split(text).map(|(cause, _)| cause);
    match prefix.or_else(|| Cause::of(text)) {
        Some(Cause::NoDisk) => FailureCause::NoDisk,
        Some(Cause::NoMemory) => FailureCause::NoMemory,
        Some(Cause::NoKvm) => FailureCause::HostIncompatible,
        Some(Cause::NotMounted) => FailureCause::GuestIncompatible,
        Some(Cause::BootTimeout) => FailureCause::BootTimeout,
        _ if wording::offers_disk_boot(text) => FailureCause::HostIncompatible,
        _ => FailureCause::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_counts_only_without_a_stored_cause() {
        let text = "disk-full: No space left on device";
        assert_eq!(reason(text, None), Reason::DiskFull);
        assert_eq!(reason(text, Some(FailureCause::Other)), Reason::WorkFailed);
    }

    #[test]
    fn a_vm_has_the_error_of_its_cause_whatever_its_reason_says() {
        let (id, source) = (domain::VmId(1), domain::VmSource::Image);
        let mut vm = Vm::new(id, "web".into(), "me", 1, Default::default(), source, 0);
        vm.reason = "no-capacity: its guest printed this".into();
        assert!(matches!(of_vm(&vm), ApiError::NoMemory(_)));

        vm.failure = Some(FailureCause::BootTimeout);
        assert!(matches!(of_vm(&vm), ApiError::BootTimeout(_)));
    }
}
