//! The scheduling priority of guests. The more guests there are for each processor, the lower their priority. Together
//! they must leave enough processor time for the agent. Otherwise the agent would not answer for seconds after a burst
//! of work, and the cluster would consider its node lost.
//!
//! The kernel's scheduler shares the processor in proportion to weights (`sched(7)`; each nice level is a factor of
//! 1.25). A process that had more than its share waits until all others had theirs.

use os::{sizing::Sizing, sys::spawn::GUEST_NICE};

/// Returns the nice value for each of `guests` guests on this host.
pub fn nice_here(guests: usize) -> i32 {
    nice(guests, Sizing::here().processors)
}

/// Returns the nice value for each of `guests` guests on a host with this number of processors.
fn nice(guests: usize, processors: usize) -> i32 {
    match guests / processors {
        0..16 => GUEST_NICE,
        16..64 => 10,
        64..128 => 15,
        _ => 19,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the kernel's weight for a nice value: 1024 at 0.
    fn weight(nice: i32) -> f64 {
        1024.0 / 1.25_f64.powi(nice)
    }

    #[test]
    fn guests_leave_the_agent_its_part_however_many_they_are() {
        for guests in 1..2000 {
            let all = guests as f64 * weight(nice(guests, 1));
            let agent = weight(-20);
            assert!(agent / (agent + all) > 0.75, "{guests}");
        }
    }

    #[test]
    fn a_few_guests_are_hardly_held_back() {
        assert_eq!(nice(1, 2), GUEST_NICE);
        assert_eq!(nice(31, 2), GUEST_NICE);
        assert_eq!(nice(1000, 2), 19);
    }
}
