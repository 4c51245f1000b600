//! Gives a fork random numbers of its own: those of the kernel, and those of the programs that are running.
//!
//! ```text
//! host:     loads the snapshot --> sends the seed --> lets the guest run
//! agent:                           reads the seed first --> reseeds the kernel --> raises the counter
//! program:                                                  next draw: the counter has moved --> reseeds from the kernel
//! ```
//!
//! The [seed](fp_guest::channel::frame::Frame::seed) is already in the port when the guest resumes, and [`precedence`] lets
//! the agent read it before any program continues on that CPU. Each new identity repeats the last two steps.
//!
//! A fork does nothing to the programs themselves. Their generators look at the counter before each draw, because the
//! loader has put our library (`guest/fpguest/reseed/`) into them. [`library`] writes it to memory, [`preload`] tells the
//! loader about it, and [`runc`] does that for the services of a Compose project. So no generator changes in the middle
//! of a draw, and nobody has to find one in a program's memory.

mod library;
pub mod precedence;
pub mod preload;
pub mod runc;
#[cfg(test)]
mod tests;

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
};

use rustix::io::Errno;

use super::kernel;
use crate::state_directory;

/// The kernel and the driver of virtio-rng each keep up to 64 bytes of `/dev/hwrng`.
const HARDWARE_BUFFERS: usize = 128;

/// Returns false if the kernel command line has `fp.reseed=off`.
pub fn is_wanted() -> bool {
    let command_line = fs::read_to_string("/proc/cmdline").unwrap_or_default();
    !command_line
        .split_whitespace()
        .any(|word| word == "fp.reseed=off")
}

/// The files through which the guest is reseeded. They stay open, so that a fork need not look them up.
#[derive(Debug, Default)]
pub struct Generators {
    kernel: Option<File>,
    hardware: Option<File>,
    /// Absent if programs are not reseeded.
    counter: Option<File>,
}

impl Generators {
    /// Puts the library and the counter into memory, unless an earlier process of the agent has.
    pub fn install(&mut self) -> io::Result<()> {
        self.counter = Some(library::install(&state_directory::file(
            library::DIRECTORY,
        ))?);
        Ok(())
    }

    /// Makes the programs that start from now on load the library, if it is installed. Needs the VM's disk.
    pub fn cover_programs(&self) -> io::Result<()> {
        if self.counter.is_none() {
            return preload::uncover_guest();
        }
        preload::cover_guest()
    }

    /// Reseeds the kernel with bytes from the host, and then tells the programs.
    pub fn reseed(&mut self, entropy: &[u8]) -> io::Result<()> {
        let random = match &self.kernel {
            Some(random) => random,
            None => self
                .kernel
                .insert(File::options().write(true).open("/dev/urandom")?),
        };
        kernel::add_entropy(random, entropy)?;

        if let Some(counter) = &self.counter {
            let mut bytes = [0; 4];
            counter.read_exact_at(&mut bytes, 0)?;
            counter.write_all_at(&u32::from_ne_bytes(bytes).wrapping_add(1).to_ne_bytes(), 0)?;
        }

        // Last, because it can wait for a program that reads the device.
        match self.discard_hardware_bytes() {
            // The guest has no driver for the device, or no bytes from it.
            Err(error)
                if matches!(
                    Errno::from_io_error(&error),
                    Some(Errno::NOENT | Errno::NODEV | Errno::AGAIN)
                ) =>
            {
                Ok(())
            }
            other => other,
        }
    }

    /// Reads what the device has delivered before the fork.
    fn discard_hardware_bytes(&mut self) -> io::Result<()> {
        let device = match &self.hardware {
            Some(device) => device,
            None => {
                let opened = File::options()
                    .read(true)
                    .custom_flags(libc::O_NONBLOCK)
                    .open("/dev/hwrng");
                self.hardware.insert(opened?)
            }
        };
        rustix::io::read(device, &mut [0; HARDWARE_BUFFERS])?;
        Ok(())
    }
}
