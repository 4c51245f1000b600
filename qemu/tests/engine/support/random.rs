//! Reproducible random choices. The seed is printed and can be set with `FP_SEED`.

use std::time::Duration;

/// A pseudo-random number generator (splitmix64).
#[derive(Debug)]
pub struct Random(u64);

impl Random {
    /// Uses the seed from `FP_SEED`, or 1.
    pub fn new(what: &str) -> anyhow::Result<Self> {
        let seed = match std::env::var("FP_SEED") {
            Ok(seed) => seed.parse()?,
            Err(_) => 1,
        };
        eprintln!("{what}: FP_SEED={seed} repeats these random choices");
        Ok(Self(seed))
    }

    /// Returns a number below `end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % end
    }

    /// Returns one of the given values.
    pub fn choose<T: Copy>(&mut self, among: &[T]) -> T {
        among[self.below(among.len() as u64) as usize]
    }

    /// Returns a duration below `most`.
    pub fn duration(&mut self, most: Duration) -> Duration {
        Duration::from_micros(self.below(most.as_micros() as u64))
    }

    /// Waits for a random time below `most`.
    pub async fn moment(&mut self, most: Duration) {
        tokio::time::sleep(self.duration(most)).await;
    }
}
