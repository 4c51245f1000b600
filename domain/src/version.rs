//! Format versions of commands, outcomes and states. Only the newest is written. [`crate::State::version`] selects the rules
//! by which old log entries are replayed.
//!
//! New fields, commands and rules need no further version. They are [`crate::features`].

/// The first version.
pub(crate) const FIRST: u32 = 1;

/// The second version. Changes:
///
/// - Snapshots are also placed on nodes with another release of the same QEMU, with a newer QEMU, or with the same
///   processor under another kernel (see [`crate::compatible`]).
/// - The state contains the node ports that lead to published ports of VMs.
/// - Images without a kernel can be started: the state contains the firmware for their disks, and what a VM gets when
///   it boots for the first time.
/// - A snapshot can be deleted if only its own VM depends on it.
/// - A VM's disk can grow, and a VM can continue from a snapshot with a smaller disk.
/// - VMs can have application layers and devices of their hosts.
/// - A change of the kind of a drain is an event also within the millisecond in which the drain began.
pub(crate) const SECOND: u32 = 2;

/// The third version. Every struct and variant has a tagged part, refusals are stored as codes with values, and the
/// state contains the enabled features.
pub(crate) const THIRD: u32 = 3;

/// The newest version that this program supports.
pub const NEWEST: u32 = THIRD;
