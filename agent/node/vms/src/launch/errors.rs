//! Reasons why a VM cannot be started on this host.

use std::path::PathBuf;

use domain::{Image, ImageId, SnapshotId, State, VmSpec};
use proto::Cause;
use qemu::{kvm::KvmProblem, program::QemuProblem};

/// Reasons why a VM cannot be started on this host.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Incompatible {
    /// QEMU cannot be used.
    #[error(transparent)]
    Qemu(QemuProblem),
    /// The VM requires KVM, which this host does not have.
    #[error("{mark} and cannot be used on this host: {0}", mark = Cause::NoKvm)]
    Kvm(KvmProblem),
    #[error(
        "it would run in software emulation, which its owner's limit forbids (`fpagent limit isolation`)"
    )]
    EmulationForbidden,
    #[error(
        "it ran under KVM, which this host does not offer, and software emulation is no security boundary. Repair KVM, or \
         move the VM; an administrator can allow emulation with `fpagent limit isolation {0} --emulation always`"
    )]
    LosesKvm(String),
    #[error(
        "it was created with --nested, and this host's kernel has nested virtualization turned off"
    )]
    NoNested,
    #[error("it must not have the CPU of its snapshot: delete it, and fork with --boot-disk again")]
    NestedMemory,
    /// The snapshot was made by an incompatible version of QEMU.
    #[error(
        "the snapshot was made by QEMU {made_by} and this node has {here}, which cannot load it: install a QEMU \
         {made_by} here, or use a node that has one"
    )]
    QemuVersion {
        /// Version that made the snapshot.
        made_by: String,
        /// Version on this host.
        here: String,
    },
    /// The snapshot was made under KVM on another processor.
    #[error(
        "the snapshot was made under KVM on another CPU ({made_on}) than this node's ({here}): its guest may \
         use features that are missing here"
    )]
    Processor {
        /// Processor on which the snapshot was made.
        made_on: String,
        /// Processor of this host.
        here: String,
    },
    #[error(
        "its guest has CPU features that this node lacks: {0}. Use a node that has them, or --boot-disk"
    )]
    CpuFeatures(String),
    /// This host's QEMU is too new or too old for the machine type.
    #[error(
        "the snapshot was made on the machine type {made_on:?}, which QEMU {here} does not have"
    )]
    Machine {
        /// Machine type of the snapshot.
        made_on: String,
        /// QEMU version on this host.
        here: String,
    },
    #[error(
        "it needs the device {0}, which this node's QEMU does not have: install a QEMU with it, or use another node"
    )]
    Device(String),
    /// The snapshot needs a device that this version of the agent does not know.
    #[error("the snapshot needs {0:?}, which this version does not know")]
    Unknown(String),
    /// The image is not in the state.
    #[error("its image {0} is not known")]
    NoImage(ImageId),
    #[error("its image {0:?} has no kernel")]
    NoKernel(String),
    /// The image's disk boots only with UEFI.
    #[error(
        "its image boots with UEFI, and this node has no firmware for it: install the package ovmf"
    )]
    NoUefi,
    /// Forky Pig's agent cannot be installed in the guest.
    #[error(
        "the guest agent cannot be read from {}: install the package fpagent, start this node's agent with \
         --guest-program, or create the VM with --no-agent",
        .0.display()
    )]
    NoGuestProgram(PathBuf),
    /// The snapshot is not in the state, or not ready.
    #[error("its snapshot {0} is not there")]
    NoSnapshot(SnapshotId),
}

/// The image to which a spec refers.
pub fn image<'a>(state: &'a State, spec: &VmSpec) -> Result<&'a Image, Incompatible> {
    state
        .images
        .get(&spec.image)
        .map(|image| &**image)
        .ok_or(Incompatible::NoImage(spec.image))
}
