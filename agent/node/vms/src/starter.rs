//! One starter, as the task of a VM uses it. [`super::starters`] makes and keeps them.

use std::sync::atomic::{AtomicBool, Ordering};

use qemu::checksum::StreamRef;
use storage::pins::FilePin;

/// The snapshot of a guest that waits for its disk. Its files stay while this value exists.
#[derive(Debug)]
pub struct Starter {
    pub(super) stream: StreamRef,
    pub(super) pin: FilePin,
    is_faulty: AtomicBool,
}

impl Starter {
    pub(super) fn new(stream: StreamRef, pin: FilePin) -> Self {
        Self {
            stream,
            pin,
            is_faulty: AtomicBool::new(false),
        }
    }

    /// Records that a VM has failed with this starter, and then booted without it.
    pub(super) fn mark_faulty(&self) {
        self.is_faulty.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_faulty(&self) -> bool {
        self.is_faulty.load(Ordering::Relaxed)
    }
}
