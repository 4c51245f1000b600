//! Failpoints in all other builds: empty functions.

use std::io;

/// Does nothing.
#[inline(always)]
pub fn reached(_name: &'static str) {}

/// Does nothing.
#[inline(always)]
pub fn reached_by(_name: &'static str, _pid: u32) {}

/// Does nothing.
#[inline(always)]
pub fn write(_name: &'static str) -> io::Result<()> {
    Ok(())
}

/// Returns false.
#[inline(always)]
pub fn is_undisturbed() -> bool {
    false
}

/// Does nothing in this build.
pub fn delay(_name: &'static str) {}

/// Returns `None`: only tests change the size of the host.
pub fn host_cpus() -> Option<usize> {
    None
}

pub fn observe(_observer: fn(&str)) {}
