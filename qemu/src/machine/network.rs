//! The network between the members of a group. The VM's network card uses one end of a socket pair. The other end stays
//! open in the QEMU process, unused. The agent's switch takes it from there with `pidfd_getfd`, or asks the
//! preloaded library for it.
//!
//! If the switch ends, only frames in flight are lost, and its successor takes the socket again. The socket has no
//! path, so no other process can connect to it.

use std::{io, os::fd::OwnedFd};

use os::{privileges::Privilege, sys::spawn::FIRST_FD};
use rustix::{
    net::{AddressFamily, SocketFlags, SocketType, socketpair},
    process::{PidfdGetfdFlags, pidfd_getfd},
};

use super::{
    errors::{MachineError, NotReady, in_thread, system},
    instance::Instance,
};
use crate::{
    hardware::{Device, Hardware},
    preload::Descriptor,
};

const NO_SOCKET: &str = "cannot take the socket of the group's network";

/// Creates the socket pair for a machine with a group network card. Returns the card's end first.
pub(super) fn pair(hardware: &Hardware) -> io::Result<Option<[OwnedFd; 2]>> {
    if !hardware.devices.contains(&Device::GroupNetwork) {
        return Ok(None);
    }
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    // `SEQPACKET`: one message is one frame, and each end is told when the other is closed.
    let (card, other) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
    Ok(Some([card, other]))
}

/// Returns the descriptor number of the card's end in the QEMU process. It follows the sockets that every machine has.
/// The other end has the next number.
pub(super) fn card_end(hardware: &Hardware) -> i32 {
    FIRST_FD + 2 + i32::from(hardware.has_port()) + i32::from(hardware.has_volume_port())
}

/// Takes a copy of the switch's end from the QEMU process.
pub(super) async fn switch_end(vm: &Instance) -> Result<OwnedFd, MachineError> {
    if !vm.has_device(Device::GroupNetwork) {
        return Err(NotReady::NoGroupCard.into());
    }

    let number = card_end(&vm.record.hardware) + 1;
    if !Privilege::SysPtrace.is_held() {
        let library = vm.library();
        return in_thread(NO_SOCKET, move || {
            library.demand(Descriptor::Number(number))
        })
        .await;
    }

    pidfd_getfd(vm.process.pidfd(), number, PidfdGetfdFlags::empty())
        .map_err(io::Error::from)
        .map_err(system(NO_SOCKET))
}
