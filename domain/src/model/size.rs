//! The processors and the memory of a VM, which can change within its maxima.

use crate::layout::layouts;

/// Upper limit for the maximum memory of a VM, in bytes. A VM of a fixed size can have more.
pub const MAX_RESIZABLE_MEMORY: u64 = 256 << 30;

/// The maxima of a template whose build states none.
const DEFAULT_MAXIMA: Size = Size {
    cpus: 4,
    memory_bytes: 8 << 30,
};

/// Processors and memory. In a request, a field that is 0 is not stated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Size {
    pub cpus: u32,
    pub memory_bytes: u64,
}

impl Size {
    /// True if a request states at least one field.
    pub fn is_stated(self) -> bool {
        self != Self::default()
    }

    /// Takes the fields that are not stated from `other`.
    pub fn or(self, other: Self) -> Self {
        Self {
            cpus: if self.cpus == 0 {
                other.cpus
            } else {
                self.cpus
            },
            memory_bytes: if self.memory_bytes == 0 {
                other.memory_bytes
            } else {
                self.memory_bytes
            },
        }
    }

    /// Takes the larger value of each field.
    pub fn at_least(self, other: Self) -> Self {
        Self {
            cpus: self.cpus.max(other.cpus),
            memory_bytes: self.memory_bytes.max(other.memory_bytes),
        }
    }

    /// Leaves out the fields that are not larger than those of `other`.
    pub fn beyond(self, other: Self) -> Self {
        Self {
            cpus: if self.cpus > other.cpus { self.cpus } else { 0 },
            memory_bytes: if self.memory_bytes > other.memory_bytes {
                self.memory_bytes
            } else {
                0
            },
        }
    }

    /// The maxima that a template of this size gets by default.
    pub fn default_maxima(self) -> Self {
        self.at_least(DEFAULT_MAXIMA)
    }
}

layouts! {
    struct Size { cpus, memory_bytes }
}
