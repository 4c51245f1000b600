//! Versions of commands and records. The members of a cluster may run different releases of this program, so all of
//! them write the format that the oldest one supports: [`crate::state::State::version`].
//!
//! A change of a record format, or of a command's effect, needs a new version. Its formats get a module beside
//! [`crate::stored::v1`], which [`crate::codec`] selects. Nothing that requires the new version is proposed before the
//! state has reached it.

/// The first version. Every member supports it.
pub const FIRST: u32 = 1;

/// The second version. Changes:
///
/// - Snapshots are also placed on nodes with another release of the same QEMU, with a newer QEMU, or with the same
///   processor under another kernel (see [`crate::state::compatible`]).
/// - The state contains the node ports that lead to published ports of VMs. Its records have new formats for this
///   ([`crate::stored::v2`]).
/// - Images without a kernel can be started: the state contains the firmware for their disks, and what a VM gets when it
///   boots for the first time.
/// - A snapshot can be deleted if only its own VM depends on it.
/// - A VM's disk can grow, and a VM can continue from a snapshot with a smaller disk.
/// - VMs can have application layers and devices of their hosts.
/// - Rejections contain sizes with units.
/// - A change of the kind of a drain is an event also within the millisecond in which the drain began.
pub const SECOND: u32 = 2;

/// The newest version that this program writes.
const NEWEST: u32 = SECOND;

/// Returns the newest version that this program supports.
///
/// With the feature `next-version`, debug assertions, and `FP_NEXT_VERSION` in the environment, returns one version
/// more than exists, with unchanged formats. Tests of upgrades use this as the newer program.
pub fn newest() -> u32 {
    #[cfg(all(feature = "next-version", debug_assertions))]
    {
        use std::sync::LazyLock;
        static NEXT: LazyLock<bool> =
            LazyLock::new(|| std::env::var_os("FP_NEXT_VERSION").is_some());
        if *NEXT {
            return NEWEST + 1;
        }
    }
    NEWEST
}
