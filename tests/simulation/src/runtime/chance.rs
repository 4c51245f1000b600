//! The random choices of a run. All follow from its seed.

use std::{ops::RangeInclusive, time::Duration};

use fastrand::Rng;
use parking_lot::Mutex;

/// For the choices of the simulation.
static CHOICES: Mutex<Rng> = Mutex::new(Rng::with_seed(0));
/// For what the product asks of the kernel, such as the bytes of ids.
static BYTES: Mutex<Rng> = Mutex::new(Rng::with_seed(0));

pub fn seed(seed: u64) {
    let mut choices = CHOICES.lock();
    *choices = Rng::with_seed(seed);
    *BYTES.lock() = choices.fork();
}

pub fn fill(bytes: &mut [u8]) {
    BYTES.lock().fill(bytes);
}

pub fn number(range: RangeInclusive<u64>) -> u64 {
    CHOICES.lock().u64(range)
}

pub fn millis(range: RangeInclusive<u64>) -> Duration {
    Duration::from_millis(number(range))
}

pub fn one_in(count: u64) -> bool {
    number(1..=count) == 1
}

/// Returns `None` without items.
pub fn pick<T>(items: impl IntoIterator<Item = T>) -> Option<T> {
    let items = Vec::from_iter(items);
    CHOICES.lock().choice(items)
}

/// Picks an item with a probability in proportion to its weight. Returns `None` if all weights are 0.
pub fn weighted<T: Copy>(items: &[(u64, T)]) -> Option<T> {
    let shares = items
        .iter()
        .flat_map(|(weight, item)| (0..*weight).map(move |_| *item));
    pick(shares)
}
