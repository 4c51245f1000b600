//! Decides which guests are paged out, and which are throttled meanwhile. Pure.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::cmp::Reverse;

use os::{memory_limit::MemoryBudget, sizing::Sizing};

use crate::status::Throttle;

const MIB: u64 = 1 << 20;
/// A guest that had nothing to page out is tried again when it has grown by this much.
const REGROWTH: u64 = 8 * MIB;

/// The amounts of available memory at which the pager acts, in bytes and in descending order.
#[derive(Debug, Clone, Copy)]
pub(super) struct Watermarks {
    /// Below this, guests are paged out.
    pub page_out: u64,
    /// Above this, throttled guests continue.
    pub release: u64,
    /// Below this, guests that grow are throttled.
    pub throttle: u64,
    reserve: u64,
}

/// Whether paging out can bring memory back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PagingStatus {
    Paging,
    DiskFull,
    /// No guest has anything to page out, so holding guests would not end the shortage.
    Exhausted,
}

/// The memory use of one guest during a shortage, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct GuestUse {
    pub private: u64,
    /// The lowest `private` since holding began.
    pub lowest: u64,
    /// `private` when the guest last had nothing to page out.
    pub exhausted_at: u64,
    pub is_busy: bool,
    pub throttle: Throttle,
}

impl Watermarks {
    /// Places the marks within the margin above the host's `reserve`.
    pub fn new(sizing: &Sizing, budget: MemoryBudget, reserve: u64) -> Self {
        let margin = sizing.paging_margin(budget.total.saturating_sub(reserve));
        Self {
            page_out: reserve.saturating_add(margin),
            release: reserve.saturating_add(margin * 3 / 4),
            throttle: reserve.saturating_add(margin / 2),
            reserve,
        }
    }

    /// Decides whether one of `guests` guests is throttled. Each may grow by an equal share of what is left above the
    /// reserve, so the fastest writers are throttled first.
    pub fn throttle(
        &self,
        available: u64,
        paging: PagingStatus,
        guest: &GuestUse,
        guests: usize,
    ) -> Throttle {
        let share = (self.throttle - self.reserve) / guests as u64;
        let must_wait = match guest.throttle {
            Throttle::Off => available < self.throttle && guest.private > guest.lowest + share,
            Throttle::WaitsForMemory | Throttle::WaitsForDisk => available < self.release,
        };
        match paging {
            PagingStatus::Paging if must_wait => Throttle::WaitsForMemory,
            PagingStatus::DiskFull if must_wait => Throttle::WaitsForDisk,
            PagingStatus::Paging | PagingStatus::DiskFull | PagingStatus::Exhausted => {
                Throttle::Off
            }
        }
    }
}

impl GuestUse {
    pub fn can_shrink(&self) -> bool {
        self.private >= self.exhausted_at + REGROWTH
    }

    /// The guest with the lowest rank is paged out next: idle ones first, and among equals the largest.
    pub fn rank(&self) -> impl Ord + use<> {
        (
            self.is_busy || self.throttle != Throttle::Off,
            Reverse(self.private),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guest(private_mib: u64, throttle: Throttle) -> GuestUse {
        GuestUse {
            private: private_mib * MIB,
            lowest: 100 * MIB,
            throttle,
            ..GuestUse::default()
        }
    }

    #[test]
    fn only_growing_guests_are_throttled_and_only_while_that_helps() {
        use {PagingStatus::*, Throttle::*};
        let marks = Watermarks::new(
            &Sizing::default(),
            MemoryBudget {
                total: 2048 * MIB,
                available: 0,
            },
            256 * MIB,
        );

        for (available_mib, paging, guest, expected) in [
            (330, Paging, guest(200, Off), Off),
            (300, Paging, guest(200, Off), WaitsForMemory),
            (300, Paging, guest(101, Off), Off),
            (330, Paging, guest(100, WaitsForMemory), WaitsForMemory),
            (330, DiskFull, guest(100, WaitsForMemory), WaitsForDisk),
            (360, DiskFull, guest(200, WaitsForDisk), Off),
            (10, Exhausted, guest(200, WaitsForMemory), Off),
        ] {
            assert_eq!(
                marks.throttle(available_mib * MIB, paging, &guest, 8),
                expected,
                "{available_mib} {guest:?}"
            );
        }
    }

    #[test]
    fn idle_guests_are_paged_out_first() {
        let busy = GuestUse {
            is_busy: true,
            ..guest(900, Throttle::Off)
        };
        let mut guests = [
            busy,
            guest(800, Throttle::WaitsForMemory),
            guest(100, Throttle::Off),
            guest(200, Throttle::Off),
        ];

        guests.sort_by_key(GuestUse::rank);

        assert_eq!(
            guests.map(|guest| guest.private / MIB),
            [200, 100, 900, 800]
        );
    }
}
