//! Choices and sizes in the arguments of several commands.

use clap::ValueEnum;
use proto::v1;
use units::parse_size;

use super::error::ValueError;

/// Restart policies: what happens after a VM ended without being asked to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Restart {
    /// The VM stays stopped or failed.
    #[default]
    Never,
    /// Start the VM again after a panic, a crash or a failed boot, but not after its guest powered
    /// off.
    OnFailure,
    /// Start the VM again however it ended.
    Always,
}

impl From<Restart> for v1::RestartPolicy {
    fn from(restart: Restart) -> Self {
        match restart {
            Restart::Never => Self::Never,
            Restart::OnFailure => Self::OnFailure,
            Restart::Always => Self::Always,
        }
    }
}

/// What happens to a VM when its host is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum HaArg {
    /// The VM stays on its host, and is unavailable until the host is back.
    #[default]
    Off,
    /// Another node restores the VM from the newest snapshot that is on another host.
    Restore,
}

impl From<HaArg> for v1::OnHostLoss {
    fn from(ha: HaArg) -> Self {
        match ha {
            HaArg::Off => Self::Stay,
            HaArg::Restore => Self::Restore,
        }
    }
}

/// Machine types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum MachineArg {
    /// No PCI bus; boots fastest.
    #[default]
    Microvm,
    /// With a PCI bus, for devices that need one.
    Q35,
}

impl From<MachineArg> for v1::Machine {
    fn from(machine: MachineArg) -> Self {
        match machine {
            MachineArg::Microvm => Self::Microvm,
            MachineArg::Q35 => Self::Q35,
        }
    }
}

/// The accelerator of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Accel {
    /// KVM. By default, software emulation only if no node has KVM.
    #[default]
    Auto,
    /// KVM. Fails if the host lacks it.
    Kvm,
    /// Software emulation. KVM is not used.
    Tcg,
}

/// Converts the value of `--accel` for the API.
pub fn accelerator(accel: Accel) -> v1::Accelerator {
    match accel {
        Accel::Auto => v1::Accelerator::Auto,
        Accel::Kvm => v1::Accelerator::Kvm,
        Accel::Tcg => v1::Accelerator::Tcg,
    }
}

/// How a running VM is captured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Mode {
    /// While the VM runs, if the host can do that, otherwise while it is paused.
    #[default]
    Auto,
    /// While the VM is paused.
    Paused,
    /// While the VM runs; fail if the host cannot do that.
    Live,
}

impl From<Mode> for v1::CaptureMode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Auto => Self::Auto,
            Mode::Paused => Self::Paused,
            Mode::Live => Self::Live,
        }
    }
}

/// Reads a size above 0. The API takes 0 as "use the default", which a user who types 0 does not
/// mean.
pub(super) fn nonzero_size(text: &str) -> Result<u64, ValueError> {
    match parse_size(text)? {
        0 => Err(ValueError::ZeroSize),
        size => Ok(size),
    }
}
