//! How the agent reaches the address space of a QEMU process. [`crate::memory`] finds the guest's memory in it.
//!
//! QEMU runs as another user, so reading it takes `CAP_SYS_PTRACE`, which containers lack by default. There, each process
//! opens its own files in `/proc` before it is confined, and hands them over on request (`preload/hand_over.c`).

use std::{
    fs::{self, File},
    io,
    os::{
        fd::{AsRawFd as _, BorrowedFd, OwnedFd},
        unix::fs::FileExt as _,
    },
    path::Path,
};

use crate::{
    preload::{Descriptor, Library},
    sys::{uffd, vm_read},
};

/// Read access to the memory of a process.
#[derive(Debug)]
pub struct ProcessMemory {
    pid: u32,
    access: Access,
}

#[derive(Debug)]
enum Access {
    Direct,
    /// Slower: the kernel copies each page of `memory` twice.
    HandedOver {
        memory: File,
        pagemap: File,
        uffd: Option<OwnedFd>,
    },
}

impl ProcessMemory {
    /// For an agent with `CAP_SYS_PTRACE`.
    pub(crate) fn direct(pid: u32) -> Self {
        Self {
            pid,
            access: Access::Direct,
        }
    }

    /// Asks the process for its descriptors. Blocks.
    pub(crate) fn handed_over(pid: u32, library: &Library) -> io::Result<Self> {
        let memory = library.demand(Descriptor::Memory)?;
        ensure_name(&memory, &format!("/proc/{pid}/mem"))?;

        let pagemap = library.demand(Descriptor::Pagemap)?;
        ensure_name(&pagemap, &format!("/proc/{pid}/pagemap"))?;

        let uffd = library.hand_over(Descriptor::Userfaultfd)?;
        if let Some(uffd) = &uffd {
            ensure_name(uffd, uffd::NAME)?;
        }

        let access = Access::HandedOver {
            memory: memory.into(),
            pagemap: pagemap.into(),
            uffd,
        };
        Ok(Self { pid, access })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// Fills each buffer with the memory at its address.
    pub(crate) fn read(&self, parts: &mut [(u64, &mut [u8])]) -> io::Result<()> {
        match &self.access {
            Access::Direct => vm_read::read(self.pid, parts),
            Access::HandedOver { memory, .. } => parts
                .iter_mut()
                .try_for_each(|(address, bytes)| memory.read_exact_at(bytes, *address)),
        }
    }

    /// Opens the process's `/proc/PID/pagemap`.
    pub(crate) fn pagemap(&self) -> io::Result<File> {
        match &self.access {
            Access::Direct => File::open(format!("/proc/{}/pagemap", self.pid)),
            Access::HandedOver { pagemap, .. } => pagemap.try_clone(),
        }
    }

    /// Returns the process's userfaultfd, if it has one.
    pub(crate) fn userfaultfd(&self, pidfd: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
        match &self.access {
            Access::Direct => uffd::find(self.pid, pidfd),
            Access::HandedOver { uffd, .. } => uffd.as_ref().map(OwnedFd::try_clone).transpose(),
        }
    }
}

/// A guest may control the process. It must not make the agent read another file, such as one that blocks.
fn ensure_name(descriptor: &OwnedFd, expected: &str) -> io::Result<()> {
    let name = fs::read_link(format!("/proc/self/fd/{}", descriptor.as_raw_fd()))?;
    if name == Path::new(expected) {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::InvalidData,
        format!("QEMU has handed over {name:?} instead of {expected}"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_file_does_not_pass_for_the_memory() {
        let expected = format!("/proc/{}/mem", std::process::id());
        let open = |path| OwnedFd::from(File::open(path).unwrap());

        ensure_name(&open("/proc/self/mem"), &expected).unwrap();
        ensure_name(&open("/proc/self/pagemap"), &expected).unwrap_err();
        ensure_name(&io::pipe().unwrap().0.into(), &expected).unwrap_err();
    }
}
