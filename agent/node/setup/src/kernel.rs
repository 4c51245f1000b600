//! Refuses a computer on which no VM could start, before a node is set up there.

use client::failure::Failure;

pub(crate) fn check() -> Result<(), Failure> {
    if os::sys::seccomp::has_filters() {
        return Ok(());
    }
    Err(Failure::refused(
        "no VM can start here, because this system has no seccomp filters to confine QEMU. That is so where x86-64 \
         programs are translated, as in Docker on a Mac with Apple silicon",
        "run the node on an x86-64 Linux machine, and use it from here with `fpagent login`",
    ))
}
